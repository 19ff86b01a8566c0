"""Several clients of a declared family: those whose declarations are out of date, and long work beside busy writers."""

import asyncio
from contextlib import suppress
from dataclasses import replace
from functools import partial

import pytest

import nokv
from nokv.api.hidden import RECORDS_FAMILY, expiry_mark_key
from nokv.api.schema import procedures
from nokv.api.schema.losses import rebuild_all
from nokv.client.txn.keeping import RangeTooLarge
from nokv.errors import Duplicate, NotFound, SchemaMismatch
from tests.sim.cluster.records import LONG_TTL_MS, Item, declare_items
from tests.sim.cluster.stage import Stage, play
from tests.support.knobs import knobs


def item(number: int, **fields) -> Item:
    return replace(Item(number, "a", 1), **fields)


async def undeclared_items(db):
    return (await db.family("items", create=True)).typed(key=int, value=Item)


def test_a_client_stops_refusing_what_a_newer_declaration_allows():
    def fail(_fields):
        raise ZeroDivisionError

    async def script(stage: Stage) -> None:
        one, other = await stage.client(), await stage.client()
        items = await declare_items(one, ["name"])
        await items.put(1, item(1, name="x"))
        await procedures.drop_index(other, "items", "name")
        await items.put(2, item(2, name="x"))

        # The client learns of an upgrade while that is unfinished.
        await items.put_many({number: item(number) for number in range(3, 40)})
        upgrade = {2: lambda fields: fields if fields["id"] < 39 else fail(fields)}
        with pytest.raises(ZeroDivisionError):
            await other.declare("items", key="id", value=Item, version=2, upgrade=upgrade)
        items = await undeclared_items(one)
        with pytest.raises(SchemaMismatch, match="being upgraded"):
            await items.put(1, item(1))
        await other.declare("items", key="id", value=Item, version=2, upgrade={2: dict})
        await items.put(1, item(1, size=7))
        assert (await items.get(1)).size == 7

    play(script)


def test_a_patch_keeps_an_expiry_of_which_its_client_learns_before_the_commit():
    async def script(stage: Stage) -> None:
        one, other = await stage.client(), await stage.client()
        items = await declare_items(one, ["group"])
        await (await undeclared_items(other)).put(1, item(1), ttl_ms=LONG_TTL_MS)

        async def patch(txn) -> None:
            await items.within(txn).patch(1, size=2)
            await one._see_declarations()  # as a refused write of another task would

        await one.run(patch)
        assert await items.ttl(1) is not None

    play(script)


@pytest.mark.long
def test_a_build_announces_the_expiry_mark_that_a_killed_client_has_left():
    async def script(stage: Stage) -> None:
        builder, writer = await stage.client(), await stage.client()
        items = await declare_items(writer, [])
        await items.put_many({1: item(1), 2: item(2)})
        await items.put(3, item(3), ttl_ms=60_000)
        run, hidden = builder.run, await writer.family(RECORDS_FAMILY)

        async def run_and_interfere(step):
            result = await run(step)
            done = (await procedures.read_declaration(writer, "items")).done
            if done == 1:
                await items.put(1, item(1))  # The writer knows of the index, but not of the mark.
                await hidden.put(expiry_mark_key("items"), b"")
            elif done == 3:
                await items.put(3, item(3))
            return result

        builder.run = run_and_interfere
        with knobs({"api.schema.procedures.STEP_ROWS_MAX": 1, "api.schema.procedures.FETCHED_ROWS": 1}):
            await declare_items(builder, ["group"])
        assert (
            await builder.backend.expiries(*hidden._space.bounds(b"", b""), await builder.backend.hold(1e9), 1e9) == {}
        )

    play(script)


@pytest.mark.long
def test_the_duplicates_of_an_interrupted_build_do_not_fail_another_program():
    def interrupt(_done):
        raise ZeroDivisionError

    async def script(stage: Stage) -> None:
        db = await stage.client()
        items = await declare_items(db, [])
        await items.put_many({1: item(1, name="x"), 2: item(2, name="x")})
        unique = {"name": nokv.Index("name", unique=True)}
        with knobs({"api.schema.procedures.STEP_ROWS_MAX": 1}), pytest.raises(ZeroDivisionError):
            await db.declare("items", key="id", value=Item, indexes=unique, progress=interrupt)
        assert await (await declare_items(db, ["group"])).index("group").count() == 2
        with pytest.raises(Duplicate):
            await db.declare("items", key="id", value=Item, indexes=unique)

    play(script)


@pytest.mark.long(ci=True)
def test_a_program_learns_of_its_duplicates_if_another_gives_its_build_up_first():
    async def script(stage: Stage) -> None:
        owner, other = await stage.client(), await stage.client()
        await (await declare_items(other, [])).put_many({1: item(1, name="x"), 2: item(2, name="x")})
        run, overtaken = owner.run, []

        async def overtaken_at_the_failure(step, txn):
            result = await step(txn)
            if isinstance(result, tuple) and result[-1] is not None:
                overtaken.append(True)
                assert len(overtaken) == 1, "the program has added its index again"
                with txn.outside():
                    await declare_items(other, ["group"])
            return result

        async def run_overtaken(step):
            return await run(partial(overtaken_at_the_failure, step))

        owner.run = run_overtaken
        with pytest.raises(Duplicate):
            await declare_items(owner, ["name"])
        assert overtaken

    play(script)


def test_a_range_with_too_many_entries_is_deleted_in_several_transactions():
    async def script(stage: Stage) -> None:
        db = await stage.client()
        items = await declare_items(db, ["group", "name"])
        await items.put_many({number: item(number, name=f"n{number}") for number in range(1, 31)})
        with pytest.raises(RangeTooLarge, match="nothing was written"):
            async with db.write_batch() as batch:
                items.within(batch).delete_range(3, 28)
        assert await items.count() == 30
        await items.delete_range(3, 28)
        for view in (items, items.index("group"), items.index("name")):
            assert sorted(await view.scan(values=False)) == [1, 2, 28, 29, 30]

    with knobs({"client.txn.keeping.ERASED_ENTRIES_MAX": 10}):
        play(script)


@pytest.mark.long
def test_the_steps_of_a_build_and_of_an_upgrade_are_bounded_by_size():
    async def script(stage: Stage) -> None:
        db, done = await stage.client(), []
        items = await declare_items(db, [])
        await items.put_many({number: item(number, name="x" * 1000) for number in range(1, 7)})
        await db.declare("items", key="id", value=Item, indexes={"group": "group"}, progress=done.append)
        assert done == [2, 4, 6]
        await procedures.drop_index(db, "items", "group")
        done.clear()
        upgrade = {2: lambda fields: fields | {"name": "x" * 2000}}
        await db.declare("items", key="id", value=Item, version=2, upgrade=upgrade, progress=done.append)
        assert done == [1, 2, 3, 4, 5, 6]

    with knobs({"api.schema.procedures.STEP_BYTES_MAX": 2000}):
        play(script)


RECORDS = 40


async def delete_range(_db, items) -> None:
    await items.delete_range(0, RECORDS)


async def delete_range_in_run(db, items) -> None:
    async def delete(txn) -> None:
        await txn.get(b"anything")
        items.within(txn).delete_range(0, RECORDS)

    await db.run(delete)


async def put_many(_db, items) -> None:
    await items.put_many({number: item(number) for number in range(RECORDS)})


async def build(db, _items) -> None:
    await declare_items(db, ["group", "tag"])


@pytest.mark.parametrize(
    "work",
    [delete_range, *(pytest.param(each, marks=pytest.mark.long) for each in (delete_range_in_run, put_many, build))],
)
def test_work_that_outlasts_the_timeout_ends_beside_busy_writers(work):
    """The client of the work is far away, and the writers change one of its records during each of its requests."""

    async def script(stage: Stage) -> None:
        db = await stage.client()
        items = await declare_items(db, ["group"])
        await put_many(db, items)
        attempt = db.backend.sender.attempt

        async def slowly(*arguments, **options):
            await asyncio.sleep(0.15)
            return await attempt(*arguments, **options)

        async def keep_writing(view) -> None:
            for size in range(10**9):
                with suppress(nokv.Unavailable):
                    await view.put(size % RECORDS, item(size % RECORDS, size=size))
                await asyncio.sleep(0.05)

        writer = asyncio.create_task(keep_writing(await undeclared_items(await stage.client())))
        db.backend.sender.attempt, db.timeout_s = slowly, 1.0
        await work(db, items)
        assert not writer.done()
        writer.cancel()
        async with db.snapshot() as snapshot:
            inside = items.within(snapshot)
            assert sorted(await inside.index("group").scan(values=False)) == await inside.scan(values=False)

    with knobs({"client.txn.keeping.READ_AT_ONCE": 5}):
        play(script)


def test_the_hidden_family_is_fenced_by_the_first_declaration_and_by_a_recovery():
    async def script(stage: Stage) -> None:
        db, other = await stage.client(), await stage.client()
        items = await declare_items(db, ["group"])
        hidden, deadline = (await other.family(RECORDS_FAMILY))._space, other.backend.deadlines.deadline
        write = [(hidden.wrap(b"z"), b"")]
        with pytest.raises(NotFound, match="newest declaration"):
            await other.backend.write(write, deadline(None))

        before_ts = await other.timestamp()
        await other.backend.put_in_transaction(write, None, deadline(None), before_ts)
        await rebuild_all(other, lambda _line: None)
        with pytest.raises(NotFound, match="newest declaration"):
            await other.backend.put_in_transaction(write, None, deadline(None), before_ts)
        assert await items.add(item(0)) == 1

    play(script)

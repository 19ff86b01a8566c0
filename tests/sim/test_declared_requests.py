"""The requests that the calls on a declared family take, if its entries are in another region than its records."""

import asyncio
from collections.abc import Awaitable
from dataclasses import make_dataclass
from functools import partial
from typing import Any

import pytest

from nokv._ext.typed.rows import encode_int
from nokv.api.hidden import RECORDS_FAMILY
from nokv.client.declarations import LEASE_S
from nokv.client.txn.oracle import IDS_S
from nokv.errors import Duplicate, SchemaMismatch
from tests.sim.cluster.clients import connect
from tests.sim.cluster.records import Item, declare_items
from tests.sim.cluster.stage import Stage, play


class Rounds:
    """Counts the requests of a client to the stores and the coordinators. One that is sent after the answer to
    another belongs to a later round."""

    def __init__(self, stage: Stage, db: Any) -> None:
        self._stage, self._db = stage, db
        self._answered = 0
        self._sent: dict[object, int] = {}
        control, pool = db.backend.sender.control, db.backend.sender.pool
        control._call = partial(self._counted, control._call)
        pool.call = partial(self._counted, pool.call)

    async def _counted(self, request: Any, *arguments: Any) -> Any:
        own = self._answered + 1
        found = await request(*arguments)
        self._answered = max(self._answered, own)
        return found

    def submitted(self, address: str, request: Any) -> None:
        self._sent[address, request.request_id] = self._answered + 1

    def received(self, address: str, replies: list[Any]) -> None:
        self._answered = max(self._answered, *(self._sent.get((address, reply.request_id), 0) for reply in replies))

    async def of(self, call: Any, *, is_idle: bool = False) -> int:
        """Return the number of rounds of `await call()`. An idle client has old declarations and no commit ids."""
        await self._stage.cleaned_up(self._db)
        backend = self._db.backend
        if is_idle:
            await asyncio.sleep(max(IDS_S, LEASE_S))
        else:
            await backend.oracle._refill(backend.deadlines.deadline(None), used_up=False)
        self._answered, self._sent = 0, {}
        await call()
        return self._answered


async def divided(stage: Stage, names: list[str]) -> tuple[Any, Any]:
    db = connect(stage.sim.rpc, stage.sim.judge, stage.sim.coordinator_addresses, stage.sim._rng())
    db.backend.sender.pool.tracer = Rounds(stage, db)
    items = await declare_items(db, names)
    border = (await db.family(RECORDS_FAMILY))._space.prefix
    await stage.sim._patiently(border, partial(stage.sim.operator.split, key=border))
    for number in range(1, 11):
        await items.add(Item(0, "a", number, f"n{number}"))
    return db, items


def test_a_put_without_indexes_takes_one_request():
    async def script(stage: Stage) -> None:
        db, items = await divided(stage, [])
        rounds = db.backend.sender.pool.tracer
        assert await rounds.of(lambda: items.put(1, Item(1, "b", 1))) == 1
        assert len(rounds._sent) == 1
        assert await rounds.of(lambda: items.put(1, Item(1, "b", 1), ttl_ms=60_000)) == 1
        assert 59_000 < await items.ttl(1) <= 60_000
        assert await rounds.of(lambda: items.delete(1)) == 1

    play(script)


@pytest.mark.parametrize(("is_idle", "ttl_ms"), [(False, None), (True, None), (False, 60_000), (True, 60_000)])
def test_writes_and_pages_with_indexes_take_at_most_two_requests_in_a_row(is_idle, ttl_ms):
    async def script(stage: Stage) -> dict[str, int]:
        db, items = await divided(stage, ["group", "tag", "name"])
        rounds = db.backend.sender.pool.tracer
        await items.put(4, Item(4, "a", 4, "n4"), ttl_ms=ttl_ms)
        calls = {
            "add": lambda: items.add(Item(0, "b", 1, "new", ["x", "y"])),
            "put": lambda: items.put(1, Item(1, "b", 2, "other", ["x"]), ttl_ms=ttl_ms),
            "patch": lambda: items.patch(2, group="c", name="third"),
            "patch that keeps an expiry": lambda: items.patch(4, group="c"),
            "delete": lambda: items.delete(3),
            "page": lambda: items.index("group").scan(prefix="a", reverse=True, limit=10),
            "page of keys": lambda: items.index("group").scan(prefix="a", limit=10, values=False),
            "find": lambda: items.index("name").find("N7"),
            "count": lambda: items.index("group").count(prefix="a"),
        }
        found = {name: await rounds.of(call, is_idle=is_idle) for name, call in calls.items()}
        assert [await items.ttl(key) is not None for key in (2, 4)] == [False, ttl_ms is not None]
        return found

    found = play(script)
    assert found == dict.fromkeys(found, 2) | {"add": 2 if is_idle else 1}


def test_a_put_with_a_time_to_live_sees_a_write_between_its_read_and_its_timestamp():
    async def script(stage: Stage) -> None:
        db, items = await divided(stage, ["group"])
        await items.put(2, Item(2, "a", 1), ttl_ms=60_000)
        others = await declare_items(await stage.client(), [])
        begin = db.backend.begin

        async def begin_after_a_put(deadline: float) -> Any:
            db.backend.begin = begin
            await others.put(1, Item(1, "between", 1))
            return await begin(deadline)

        db.backend.begin = begin_after_a_put
        await items.put(1, Item(1, "c", 1), ttl_ms=60_000)
        assert 59_000 < await items.ttl(1) < 61_000
        assert await items.index("group").scan(start="b", values=False) == [1]

    play(script)


@pytest.mark.parametrize("names", [[], ["group"]])
@pytest.mark.parametrize(("before_ms", "after_ms"), [(None, 60_000), (60_000, None), (60_000, 600_000)])
def test_a_patch_keeps_an_expiry_that_has_changed_since_its_read(names, before_ms, after_ms):
    async def script(stage: Stage) -> None:
        db, items = await divided(stage, names)
        others = await declare_items(await stage.client(), [])
        await items.put(2, Item(2, "a", 1), ttl_ms=60_000)
        await items.put(1, Item(1, "a", 1), ttl_ms=before_ms)
        assert await db.backend.sender.pool.tracer.of(partial(items.patch, 1, size=2)) == 2
        commit = db.backend.commit

        async def commit_after_a_put(*arguments: Any) -> int:
            db.backend.commit = commit
            await others.put(1, Item(1, "a", 2), ttl_ms=after_ms)  # The value stays the same.
            return await commit(*arguments)

        db.backend.commit = commit_after_a_put
        await items.patch(1, group="b")
        assert await items.get(1) == Item(1, "b", 2)
        assert await items.ttl(1) == pytest.approx(after_ms, abs=5000)

    play(script)


@pytest.mark.parametrize("size", [7, "unreadable"])
def test_a_patch_with_old_declarations_is_refused_after_an_upgrade(size):
    async def script(stage: Stage) -> None:
        _, items = await divided(stage, ["group"])
        newer = make_dataclass("Item", [("id", int), ("group", str), ("size", type(size))])
        upgrade = {2: lambda fields: {"id": fields["id"], "group": fields["group"], "size": size}}
        others = await (await stage.client()).declare("items", key="id", value=newer, version=2, upgrade=upgrade)
        with pytest.raises(SchemaMismatch, match="version"):
            await items.patch(1, group="b")
        assert await others.get(1) == newer(1, "a", size)

    play(script)


@pytest.mark.parametrize("stride", [0, 1, 5000])
def test_most_adds_take_one_request_and_those_that_reserve_numbers_two(stride):
    async def script(stage: Stage) -> list[int]:
        db, _ = await divided(stage, ["group"])
        items, rounds = await declare_items(db, []), db.backend.sender.pool.tracer
        keys = [stride * (10_000 + number) for number in range(16)]
        return [await rounds.of(partial(items.add, Item(key, "b", 1))) for key in keys]

    found = play(script)
    assert found.count(1) >= 11 and max(found) == 2


def test_an_idle_add_that_reserves_numbers_waits_for_ids_but_not_for_declarations():
    async def script(stage: Stage) -> None:
        db, _ = await divided(stage, ["group"])
        items = await declare_items(db, [])
        assert await db.backend.sender.pool.tracer.of(partial(items.add, Item(0, "b", 1)), is_idle=True) == 3

    play(script)


def test_an_add_takes_two_requests_in_a_family_of_several_regions():
    async def script(stage: Stage) -> None:
        db, items = await divided(stage, ["group"])
        border = items.raw._space.wrap(encode_int(5))
        await stage.sim._patiently(border, partial(stage.sim.operator.split, key=border))
        assert await items.count() == 10  # The client learns the routes.
        items = await declare_items(db, [])
        assert await db.backend.sender.pool.tracer.of(partial(items.add, Item(0, "b", 1))) == 2

        await items.put(500, Item(500, "b", 1))
        assert await (await declare_items(db, [])).add(Item(0, "c", 1)) > 500

    play(script)


def test_an_add_with_a_time_to_live_takes_a_timestamp_too():
    async def script(stage: Stage) -> None:
        db, items = await divided(stage, ["group"])
        add = partial(items.add, Item(0, "b", 1), ttl_ms=60_000)
        await add()  # The first record that expires changes the family's fence.
        assert await db.backend.sender.pool.tracer.of(add, is_idle=True) == 2
        assert 59_000 < await items.ttl(12) <= 60_000

    play(script)


def test_an_add_needs_no_recent_declarations():
    async def script(stage: Stage) -> None:
        db, items = await divided(stage, ["group"])
        await asyncio.sleep(2 * LEASE_S)
        assert await db.backend.sender.pool.tracer.of(partial(items.add, Item(0, "b", 1))) == 1

    play(script)


@pytest.mark.parametrize("options", [{}, {"ttl_ms": 60_000}])
def test_an_add_does_not_replace_a_record_that_it_has_not_read(options):
    async def script(stage: Stage) -> None:
        _, items = await divided(stage, ["group", "name"])
        await items.put(11, Item(11, "put", 1, "taken"))  # This is the next number of the block.
        for name in ("free", "taken", "n1"):
            with pytest.raises(Duplicate, match="key 11 "):
                await items.add(Item(11, "b", 2, name), **options)
        await items.put(12, Item(12, "put", 1))
        assert await items.add(Item(0, "b", 2), **options) == 13
        assert await items.index("group").scan(start="b", values=False) == [13, 11, 12]

    play(script)


@pytest.mark.parametrize("first_key", [0, 1 << 60])
def test_concurrent_adds_reserve_their_numbers_together(first_key):
    async def script(stage: Stage) -> None:
        db, _ = await divided(stage, ["group"])
        items, rounds = await declare_items(db, []), db.backend.sender.pool.tracer
        records = [Item(first_key and first_key + number, "b", 1) for number in range(30)]
        assert await rounds.of(lambda: asyncio.gather(*map(items.add, records))) == 2
        assert await items.count() == 40
        assert first_key < await (await declare_items(db, [])).add(Item(0, "c", 1)) < first_key + 1000

    play(script)


def test_concurrent_increments_of_a_declared_counter_share_a_commit():
    async def script(stage: Stage) -> None:
        db, _ = await divided(stage, [])
        hits, sums = await db.declare("hits", key=str, value=int), []

        async def hit() -> None:
            sums.extend(await asyncio.gather(*(hits.increment("home") for _ in range(30))))

        assert await db.backend.sender.pool.tracer.of(hit) == 1
        assert sums == list(range(1, 31))
        assert await db.backend.sender.pool.tracer.of(partial(hits.increment, "home")) == 1

        # The store refuses to add once another client has declared an index.
        indexed = await (await stage.client()).declare("hits", key=str, value=int, indexes={"count": "value"})
        assert await hits.increment("home") == 32
        assert await indexed.index("count").scan(prefix=32) == [("home", 32)]
        assert await db.backend.sender.pool.tracer.of(partial(hits.increment, "home")) == 2
        assert await db.backend.sender.pool.tracer.of(partial(hits.increment, "home"), is_idle=True) == 2

        await indexed.touch("home", ttl_ms=60_000)
        assert await asyncio.gather(hits.increment("home"), hits.increment("home", ttl_ms=5)) == [35, 36]
        assert await db.backend.sender.pool.tracer.of(partial(hits.increment, "home"), is_idle=True) == 2
        assert 50_000 < await hits.ttl("home") < 60_000

    play(script)


def test_a_page_has_a_record_that_has_entered_it_after_the_guess():
    async def script(stage: Stage) -> None:
        db, items = await divided(stage, ["group"])
        others = await declare_items(await stage.client(), [])
        hold = db.backend.oracle.hold

        async def hold_after_a_write(*arguments: Any) -> Any:
            await others.put_many({1: Item(1, "b", 1), 30: Item(30, "a", 0)})
            return await hold(*arguments)

        db.backend.oracle.hold = hold_after_a_write
        assert await items.index("group").scan(limit=2, keys=False) == [Item(30, "a", 0), Item(2, "a", 2, "n2")]

    play(script)


@pytest.mark.long
def test_writers_of_different_records_do_not_conflict():
    async def script(stage: Stage) -> None:
        await divided(stage, ["group", "tag", "name"])
        clients = [await stage.client() for _ in range(4)]
        views = [await declare_items(db, []) for db in clients]
        commits = 0

        async def counted(commit: Any, *arguments: Any) -> Awaitable[int]:
            nonlocal commits
            commits += 1
            return await commit(*arguments)

        async def write(number: int, items: Any) -> None:
            for size in range(5):
                await items.put(number, Item(number, "a", size, f"{number} {size}", ["same"]))
                await items.patch(number, group="b")

        for db in clients:
            db.backend.commit = partial(counted, db.backend.commit)
        await asyncio.gather(*(write(number, items) for number, items in enumerate(views, 1)))
        assert commits == 4 * 5 * 2

    play(script)


def test_the_drop_of_a_declared_family_disturbs_no_write_to_another():
    async def script(stage: Stage) -> None:
        _, items = await divided(stage, ["group"])
        items, other = await declare_items(await stage.client(), []), await stage.client()
        for key, write in enumerate((items.add, partial(items.put, 21), lambda _: items.patch(1, group="b")), 20):
            await other.declare("notes", key=int, value=str)
            await other.drop_family("notes")
            await write(Item(key, "b", 1))
        assert await items.index("group").scan(prefix="b", values=False) == [1, 20, 21]

    play(script)

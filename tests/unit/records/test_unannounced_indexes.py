"""Until a change of the indexes is announced, some writers know of it and others do not."""

from dataclasses import dataclass, make_dataclass
from enum import Enum
from typing import NamedTuple

import pytest

import nokv
from nokv._ext.typed.rows import encode_int
from nokv.api.schema import procedures
from nokv.api.schema.driving import listed, resolved


@dataclass
class User:
    id: int
    name: str


class Key(NamedTuple):
    page: str
    day: int


class Killed(Exception):
    pass


def die(*_arguments):
    raise Killed


async def declare(db, **indexes):
    return await resolved(db.declare("users", key="id", value=User, indexes=indexes))


@pytest.mark.sample(3)
@pytest.mark.parametrize(("unique", "is_emptied"), [(False, False), (True, False), (False, True)])
async def test_no_entry_is_left_of_a_record_that_an_earlier_writer_has_changed(stores, monkeypatch, unique, is_emptied):
    index = nokv.Index("name", unique=unique)
    earlier = await declare(await stores.open())
    await resolved(earlier.put(1, User(1, "Ada")))
    builder = await stores.open()
    with monkeypatch.context() as patch, pytest.raises(Killed):
        patch.setattr(procedures._Work, "_announce", die)
        await declare(builder, name=index)

    later = (await resolved((await stores.open()).family("users"))).typed(key=int, value=User)
    await resolved(later.put(1, User(1, "Bea")))
    await resolved(earlier.delete(1) if is_emptied else earlier.put(1, User(1, "Cem")))

    users = await declare(builder, name=index)
    await resolved(users.put(2, User(2, "Bea")))
    assert await listed(users.index("name").scan(values=False)) == ([2] if is_emptied else [2, 1])


@pytest.mark.parametrize("stores", ["cluster-asyncio"], indirect=True)
@pytest.mark.parametrize("way", ["put", "put_many", "increment"])
async def test_an_earlier_writer_keeps_an_expiry_that_was_set_after_the_drop_of_the_last_index(
    stores, monkeypatch, way
):
    async def hits():
        return await (await stores.open()).declare("hits", key=Key, value=int, indexes={"day": "day"})

    key, earlier, dropper = Key("home", 1), await hits(), await hits()
    with monkeypatch.context() as patch, pytest.raises(Killed):
        patch.setattr(procedures._Work, "_announce", die)
        await dropper.drop_index("day")

    later = (await (await stores.open()).family("hits")).typed(key=Key, value=int)
    await later.put(Key("other", 1), 1)  # Its client now knows of the drop.
    await getattr(later, way)(*([[(key, 1)]] if way == "put_many" else [key, 1]), ttl_ms=3_600_000)
    assert await earlier.increment(key) == 2
    assert await later.ttl(key) is not None


@pytest.mark.sample(3)
async def test_the_announcement_for_a_dropped_family_does_not_count_for_a_new_one_of_its_name(stores, monkeypatch):
    slow, other = await stores.open(), await stores.open()
    run = procedures.run

    async def replace_the_family_first(db, step):
        if step.__name__ == "note":
            monkeypatch.setattr(procedures, "run", run)
            await resolved(other.drop_family("users"))
            with monkeypatch.context() as patch, pytest.raises(Killed):
                patch.setattr(procedures._Work, "_announce", die)
                await declare(other, name="name")
        return await run(db, step)

    monkeypatch.setattr(procedures, "run", replace_the_family_first)
    with pytest.raises(nokv.NotFound):
        await declare(slow)
    assert (await procedures.read_declaration(other, "users")).announced == 0


@pytest.mark.sample(2)
@pytest.mark.parametrize("stores", ["shared-blocking", "cluster-asyncio"], indirect=True)  # They have several writers.
@pytest.mark.parametrize("values", [(1, 2), ("cafe", "caf\u00e9")], ids=["int", "str"])
async def test_an_earlier_writer_removes_the_entries_of_a_new_member_of_an_enum(stores, monkeypatch, values):
    def die(*_arguments):
        raise Killed

    def place_with(*members):
        kind = Enum("Kind", {f"KIND_{number}": member for number, member in enumerate(members)})
        return make_dataclass("Place", [("id", int), ("kind", kind), ("others", list[kind])]), list(kind)

    async def declare_places(db, place):
        return await resolved(db.declare("places", key="id", value=place, indexes={"kind": "kind", "other": "others"}))

    (old_place, (old_kind,)), (new_place, (_, new_kind)) = place_with(values[0]), place_with(*values)
    earlier = await declare_places(await stores.open(), old_place)
    await resolved(earlier.put(1, old_place(1, old_kind, [])))
    with monkeypatch.context() as patch, pytest.raises(Killed):
        patch.setattr(procedures._Work, "_announce", die)
        await declare_places(await stores.open(), new_place)

    later = (await resolved((await stores.open()).family("places"))).typed(key=int, value=new_place)
    await resolved(later.put(1, new_place(1, new_kind, [new_kind])))
    await resolved(earlier.delete(1))

    places = await declare_places(await stores.open(), new_place)
    assert [await resolved(places.index(name).count()) for name in ("kind", "other")] == [0, 0]
    with pytest.raises(nokv.UsageError):
        await resolved(places.raw.put(encode_int(1), b'{"id":1,"kind":3,"others":[]}'))

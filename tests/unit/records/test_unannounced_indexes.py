"""Until a new index is announced, some writers keep it and others do not. Its build must not rely on their entries."""

from dataclasses import dataclass

import pytest

import nokv
from nokv.api.schema import procedures
from nokv.api.schema.driving import listed, resolved


@dataclass
class User:
    id: int
    name: str


class Killed(Exception):
    pass


async def declare(db, **indexes):
    return await resolved(db.declare("users", key="id", value=User, indexes=indexes))


@pytest.mark.sample(3)
@pytest.mark.parametrize(("unique", "is_emptied"), [(False, False), (True, False), (False, True)])
async def test_no_entry_is_left_of_a_record_that_an_earlier_writer_has_changed(stores, monkeypatch, unique, is_emptied):
    def die(*_arguments):
        raise Killed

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

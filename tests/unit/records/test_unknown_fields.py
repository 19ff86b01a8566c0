"""An older class keeps the fields that it lacks, wherever they are in a record."""

import dataclasses
from dataclasses import dataclass, field
from datetime import date
from typing import Literal, NamedTuple, Union

import msgspec
import pydantic
import pytest

import nokv
from tests.unit.records.issues import entered, listed, resolved


@dataclass
class OldItem:
    name: str
    count: int = 1


@dataclass
class NewItem:
    name: str
    count: int = 1
    note: str = ""


@dataclass
class Box[T]:
    content: T


@dataclass
class Crate[T](Box[list[T]]):
    pass


@dataclass
class OldTree:
    children: list[OldTree] = field(default_factory=list)


@dataclass
class NewTree:
    children: list[NewTree] = field(default_factory=list)
    note: str = ""


class OldPair(NamedTuple):
    number: int
    item: OldItem


class NewPair(NamedTuple):
    number: int
    item: NewItem


class OldCreated(msgspec.Struct, tag="created"):
    id: int


class NewCreated(msgspec.Struct, tag="created"):
    id: int
    by: str = ""


class Updated(msgspec.Struct, tag="updated", omit_defaults=True):
    id: int
    by: str = ""


class OldCat(pydantic.BaseModel):
    kind: Literal["cat"] = "cat"


class NewCat(OldCat):
    lives: int = 9


class Dog(pydantic.BaseModel):
    kind: Literal["dog"] = "dog"
    lives: int = 1


class Home[T](pydantic.BaseModel):
    pet: T


@pydantic.dataclasses.dataclass
class OldChecked:
    name: str = pydantic.Field("", alias="Name")


@pydantic.dataclasses.dataclass
class NewChecked(OldChecked):
    note: str = pydantic.Field("", alias="Note")


class OldTag(pydantic.BaseModel):
    name: str


class NewTag(OldTag):
    weight: int = 0


def beside_a_dict(union_with):
    old, new = [pydantic.create_model("Owner", pet=union_with(tag)) for tag in (OldTag, NewTag)]
    return old, new, new(pet=NewTag(name="a", weight=3))


ITEM = NewItem("a", note="kept")
CASES = {
    "generic": (Box[OldItem], Box[NewItem], Box(ITEM)),
    "generic base": (Crate[OldItem], Crate[NewItem], Crate([ITEM])),
    "dict by date": (dict[date, OldItem], dict[date, NewItem], {date(2027, 1, 1): ITEM}),
    "tuple": (Box[tuple[int, OldItem]], Box[tuple[int, NewItem]], Box((1, ITEM))),
    "named tuple": (OldPair, NewPair, NewPair(1, ITEM)),
    "union": (list[OldItem | str], list[NewItem | str], ["text", ITEM]),
    "tagged union": (OldCreated | Updated, NewCreated | Updated, NewCreated(1, "kept")),
    "union of models": (Home[Dog | OldCat], Home[Dog | NewCat], Home[Dog | NewCat](pet=NewCat(lives=3))),
    "record or any dict": beside_a_dict(lambda tag: tag | dict),
    "dict of other items or record": beside_a_dict(lambda tag: dict[str, int] | tag),
    "recursion": (OldTree, NewTree, NewTree([NewTree([NewTree(note="kept")], "too")])),
    "root model": (
        pydantic.RootModel[list[OldCat]],
        pydantic.RootModel[list[NewCat]],
        pydantic.RootModel[list[NewCat]]([NewCat(lives=3)]),
    ),
    "pydantic dataclass": (Home[OldChecked], Home[NewChecked], Home[NewChecked](pet=NewChecked(Note="kept"))),
}


@pytest.fixture(params=["declared", "typed"])
def view_of(request, memory_path):
    with nokv.open(memory_path) as db:
        if request.param == "declared":
            yield lambda kind: db.declare("records", key=int, value=kind)
        else:
            yield lambda kind: db.family("records", create=True).typed(key=int, value=kind)


@pytest.mark.parametrize("case", CASES)
def test_a_record_that_is_written_back_keeps_nested_fields(view_of, case):
    old_class, new_class, record = CASES[case]
    old, new = view_of(old_class), view_of(new_class)
    new[1] = record
    old[1] = old[1]
    assert new[1] == record


def test_another_member_of_a_union_takes_no_field_of_the_former(view_of):
    old, new = view_of(OldCreated | Updated), view_of(NewCreated | Updated)
    new[1] = NewCreated(1, "ada")
    old[1] = Updated(old[1].id)
    assert new[1] == Updated(1)


@pytest.mark.parametrize(
    ("union", "kept"),
    [
        (dict[str, int] | OldCat, {"a": 1}),
        (dict | OldTag, {"name": "a"}),
        (OldTag | dict, {"name": 1}),
        (OldTag | dict, {"a": 1}),
    ],
)
def test_a_key_that_was_removed_from_a_dict_is_not_taken_for_a_field(view_of, union, kept):
    class Owner(pydantic.BaseModel):  # `Home` would take a union for the same one in another order.
        pet: union

    homes = view_of(Owner)
    homes[1] = Owner(pet=kept | {"b": 2})
    home = homes[1]
    del home.pet["b"]
    homes[1] = home
    assert homes[1].pet == kept


@pytest.mark.parametrize("is_declared", [True, False], ids=["declared", "typed"])
async def test_a_newer_class_reads_the_stored_fields_after_an_older_one_has_written_in_its_transaction(db, is_declared):
    if is_declared:
        indexes = {"count": "count"}
        old, new = [await resolved(db.declare("items", key=int, value=c, indexes=indexes)) for c in (OldItem, NewItem)]
    else:
        family = await resolved(db.family("items", create=True))
        old, new = [family.typed(key=int, value=each) for each in (OldItem, NewItem)]
    keys = range(40)
    await resolved(new.put_many({key: NewItem("a", note="kept") for key in keys}))
    assert await resolved(old.get(0)) == OldItem("a")
    expected = {key: NewItem("b", note="kept") for key in keys} | {0: NewItem("b"), 40: NewItem("b")}

    async with entered(db.transaction()) as txn:
        older, newer = old.within(txn), new.within(txn)
        older.delete(0)  # The put below makes a new record.
        older.put_many({key: OldItem("b") for key in expected})
        assert await listed(newer.scan(values=False)) == list(expected)
        for reverse in (False, True):
            assert dict(await listed(newer.scan(reverse=reverse))) == expected
        if is_declared:
            assert dict(await listed(newer.index("count").scan())) == expected
        assert await resolved(newer.get_many([0, 5, 40])) == [expected[0], expected[5], expected[40]]
        expected[2] = await resolved(newer.patch(2, count=2))
        newer.put(3, await resolved(newer.get(3)))
        expected[4] = await resolved(newer.patch(4, note=""))
        newer.delete(0)
        assert await resolved(newer.popitem()) == (1, expected[1])
        del expected[0], expected[1]
    assert (expected[2], expected[4]) == (NewItem("b", 2, "kept"), NewItem("b"))
    assert dict(await listed(new.scan())) == expected


def test_classes_that_all_contain_each_other_are_described_at_once(view_of):
    nodes = [msgspec.defstruct(f"Node{number}", [("child", "Node | None", None)], tag=True) for number in range(12)]
    node = Union[*nodes]
    for each in nodes:
        each.__annotations__["child"] = node | None
    view = view_of(node)
    view[1] = nodes[3](nodes[7]())
    assert view[1] == nodes[3](nodes[7]())


@pytest.mark.parametrize(
    ("items", "notes"),
    [
        ([("c", 1), ("a", 1), ("b", 1)], "cab"),
        ([("b", 2), ("c", 1)], "bc"),
        ([("b", 1), ("z", 1)], "bc"),
        ([("z", 1), ("a", 2), ("b", 1), ("c", 1)], "-abc"),
        ([("b", 1), ("c", 1), ("z", 1)], "bc-"),
        ([("b", 2), ("c", 2), ("z", 1)], "bc-"),
    ],
    ids=["sorted", "removed and changed", "removed and renamed", "inserted and changed", "rotated", "all changed"],
)
def test_the_fields_stay_with_their_item_when_a_list_changes(view_of, items, notes):
    old, new = view_of(list[OldItem]), view_of(list[NewItem])
    new[1] = [NewItem(name, note=name) for name in "abc"]
    assert len(old[1]) == 3
    old[1] = [OldItem(*item) for item in items]
    assert [dataclasses.astuple(item)[:2] for item in new[1]] == items
    assert "".join(item.note or "-" for item in new[1]) == notes

"""Typed views take the aliases of `type` statements, and annotations that are evaluated late."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, ReadOnly, TypedDict

import numpy
import pydantic
import pytest

import nokv

if TYPE_CHECKING:
    from decimal import Decimal

type Id = int
type Name = str
type UserId = Id
type Key = tuple[Name, Id]
type Swapped[A, B = str] = tuple[B, A]
type Many[T = Id] = list[T]
type Same[T] = T
type Row[*Ts] = tuple[str, *Ts]
type Series[T] = Sequence[T]
type Link = Node
type Stored = Model
type Array = numpy.ndarray
type Tree = list[Tree] | int
type Money = Decimal
type Circle = Circle


class Named(NamedTuple):
    name: Name
    number: Id


class Priced(NamedTuple):
    price: Decimal


@dataclass
class Node:
    number: Id
    next: Node | None = None


@dataclass
class Forest:
    tree: Tree


class Tags(TypedDict):
    tags: ReadOnly[Sequence[str]]


class Model(pydantic.BaseModel):
    tree: Tree = 0


@pytest.fixture
def db(tmp_path):
    with nokv.open(tmp_path) as db:
        yield db


@pytest.mark.parametrize(
    ("alias", "plain", "item"),
    [
        (UserId, int, 7),
        (Name, str, "a"),
        (Same[int], int, 7),
        (Key, tuple[str, int], ("a", 7)),
        ((Name, Id), (str, int), ("a", 7)),
        (Swapped[int], tuple[str, int], ("a", 7)),
        (Swapped[int, bool], tuple[bool, int], (True, 7)),
        (Row[int, int], tuple[str, int, int], ("a", 7, 8)),
        (Named, Named, Named("a", 7)),
    ],
)
def test_an_alias_stores_the_same_bytes_as_its_type(db, alias, plain, item):
    db.typed(key=alias, value=alias)[item] = item
    assert list(db.typed(key=plain, value=plain).scan()) == [(item, item)]


@pytest.mark.parametrize(("alias", "value"), [(Many, [1]), (Link, Node(1, Node(2))), (Stored, Model(tree=[1, [2]]))])
def test_a_value_may_have_the_alias_of_a_record(db, alias, value):
    view = db.typed(key=str, value=alias)
    view["a"] = value
    assert view["a"] == value


def test_arrays_and_counters_may_have_aliases(db):
    arrays, counters = db.typed(key=str, value=Array), db.typed(key=str, value=Id)
    arrays["a"] = numpy.arange(3)
    assert arrays["a"].tolist() == [0, 1, 2]
    assert [counters.increment("n"), counters.increment("n"), counters["n"]] == [1, 2, 2]


def test_the_arguments_of_an_alias_declare_data(db):
    @dataclass
    class Table:
        rows: Series[Sequence[int]]

    view = db.typed(key=str, value=Table)
    view["a"] = Table(((1, 2),))
    assert view["a"] == Table([[1, 2]])


@pytest.mark.filterwarnings("ignore:.*ReadOnly")
def test_a_read_only_item_declares_data(db):
    class Tagged(pydantic.BaseModel):
        item: Tags

    view = db.typed(key=str, value=Tagged)
    view["a"] = Tagged(item={"tags": ("new",)})
    assert view["a"].item == {"tags": ["new"]}


@pytest.mark.parametrize(
    ("key", "value", "message"),
    [
        (Priced, str, "Decimal"),
        (Money, str, "Decimal"),
        (str, Money, "Decimal"),
        (str, Circle, "itself"),
        (str, Tree, "recursive"),
        (str, Forest, "recursive"),
    ],
)
def test_a_type_that_cannot_be_evaluated_is_refused(db, key, value, message):
    with pytest.raises(nokv.UsageError, match=message):
        db.typed(key=key, value=value)

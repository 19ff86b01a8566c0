"""The types of keys, values and arguments, and serializers."""

# ruff: noqa: S301
import collections
import dataclasses
import datetime as dt
import functools
import itertools
import json
import math
import pickle
import sys
import types
import zoneinfo
from decimal import Decimal

import msgspec
import pydantic
import pytest

import nokv
from nokv.cache import codec, objects
from tests.unit.cache.objects import OBJECTS, Colour, Point, Query


@dataclasses.dataclass
class Counted:
    start: int

    def __post_init__(self):
        self.start += 1
        self.doubled = 2 * self.start


def test_standard_types_are_keys_values_and_arguments(cache):
    cache.update((each, [each]) for each in OBJECTS)
    assert sorted(map(repr, cache.items())) == sorted(repr((each, [each])) for each in OBJECTS)
    calls = []
    echo = cache.memoize()(lambda value: calls.append(value) or value)
    assert [repr(echo(each)) for each in 2 * OBJECTS] == [*map(repr, 2 * OBJECTS)] and len(calls) == len(OBJECTS)


def test_a_dataclass_is_restored_without_its_constructor(cache):
    @dataclasses.dataclass
    class Local:
        inner: Counted

    cache["a"] = Local(Counted(1))
    assert type(cache["a"]) is Local and vars(cache["a"].inner) == {"start": 2, "doubled": 4}


def test_a_class_that_has_changed_or_is_not_loaded_is_a_miss(cache, tmp_path, monkeypatch):
    with nokv.Cache(tmp_path / "kept", size_limit=None) as kept:
        cache["a"] = kept["a"] = Query(1)
        monkeypatch.setattr(f"{Query.__module__}.Query", Counted)
        assert cache.get("a") is None and dict(cache.items()) == {}
        with pytest.raises(nokv.UsageError, match="has changed"):
            kept["a"]


@pytest.mark.parametrize("name", ["this:s", "subprocess:Popen", "os:system"])
@pytest.mark.parametrize("family", ["dataclass", "enum", "namedtuple"])
def test_an_entry_cannot_import_or_call_anything(family, name):
    with pytest.raises(objects.UnknownClass):
        codec.decode_value(b"\x13\0\0\0\0" + json.dumps({"": [family, [name, [], []]]}).encode(), None)
    assert "this" not in sys.modules


def test_a_serializer_of_the_program(tmp_path):
    class Row(msgspec.Struct):
        name: str

    class Rows:
        encode, decode = msgspec.json.Encoder().encode, msgspec.json.Decoder(Row).decode

    with nokv.Cache(tmp_path, serializer=Rows) as cache, nokv.Cache(tmp_path, serializer="pickle") as other:
        cache[Row("key")] = Row("value")
        assert list(cache.items()) == [(Row("key"), Row("value"))] and cache.incr("n", 0.5) == 0.5
        cache["a"] = Row("a")
        with pytest.raises(nokv.UsageError, match="own serializer"):
            other["a"]
    with nokv.Cache(tmp_path, serializer=msgspec.msgpack) as cache, pickle.loads(pickle.dumps(cache)) as copy:
        cache["b"] = (1, 2)
        assert copy["b"] == [1, 2]


def test_keys_of_any_length(cache):
    keys = ["a" * 65_528, "a" * 65_529, b"a" * 200_000, ("a" * 70_000, 1)]
    for number, key in enumerate(keys):
        assert cache.add(key, number, tag="t") and cache.touch(key, 1000) and cache.incr(key) == number + 1
    assert dict(cache.items()) == {key: cache[key] for key in keys} and cache.evict("t") == 4


def test_the_order_of_a_dict_counts_in_a_call_only(cache):
    first, second = {"a": 1, "b": 2}, {"b": 2, "a": 1}
    names = cache.memoize(name="names")(lambda *args, **kwargs: repr((args, kwargs)))
    assert names([first]) != names([second]) and names(x=first) != names(x=second) and names(**first) != names(**second)
    assert names.__cache_key__(first, z=None) == "names({'a':1,'b':2},){'z':None}"  # Stored entries have such keys.
    cache[first] = 1
    assert cache[second] == 1


class Item(msgspec.Struct):
    price: Decimal


class Page(pydantic.BaseModel):
    url: pydantic.HttpUrl
    at: dt.datetime
    secret: pydantic.SecretStr | None = None


def test_structs_and_models_need_no_serializer(cache, monkeypatch):
    calls = []
    echo = cache.memoize()(lambda value: calls.append(value) or [value])
    page = Page(url="https://example.org/", at="2026-01-01T00:00:00+01:00")
    for record in 2 * [Item(Decimal("1.50")), page]:
        assert echo(record) == [record]
    assert len(calls) == 2
    with pytest.raises(nokv.UsageError, match=r"value\.secret"):
        cache["a"] = page.model_copy(update={"secret": pydantic.SecretStr("a")})
    cache["a"] = Item(Decimal(1))
    monkeypatch.setitem(globals(), "Item", msgspec.defstruct("Item", ["name"]))
    assert cache.get("a") is None


CELL = """
import dataclasses, enum, typing, msgspec, pydantic
State = enum.Enum("State", "PAID")
class Pair(typing.NamedTuple):
    left: int
@dataclasses.dataclass
class Invoice:
    number: int
class Line(msgspec.Struct):
    number: int
class Address(pydantic.BaseModel):
    number: int
objects = [State.PAID, Pair(1), Invoice(1), Line(1), Address(number=1)]
"""


def test_objects_belong_to_the_class_that_has_their_name_now(cache, monkeypatch):
    monkeypatch.setitem(sys.modules, "notebook", notebook := types.ModuleType("notebook"))
    exec(CELL, vars(notebook))  # noqa: S102
    cache["before"] = old = notebook.objects
    exec(CELL, vars(notebook))  # noqa: S102
    assert list(map(type, cache["before"])) == list(map(type, notebook.objects))
    cache["after"] = old
    assert list(map(type, cache["after"])) == list(map(type, old))


def local_class(factor):
    @dataclasses.dataclass
    class Rule:
        name: str

    Rule.factor = factor
    return Rule


def test_classes_of_one_name_are_kept_apart(cache):
    rules = [local_class(factor)("a") for factor in (2, 3)]
    cache.update(enumerate(rules))
    assert [cache[0], cache[1]] == rules


class Slotted:
    __slots__ = ("factor",)


@dataclasses.dataclass
class WithSlot(Slotted):
    name: str


@dataclasses.dataclass(eq=False)
class Identified:
    name: str


class Marked(Point):
    pass


class Open(msgspec.Struct, dict=True):
    name: str


class Private(pydantic.BaseModel):
    _factor: int = 0


class Plain:
    pass


class Forgetful:
    """A serializer that keeps only the class."""

    dumps = staticmethod(lambda value: pickle.dumps(type(value)))
    loads = staticmethod(lambda data: object.__new__(Plain) if pickle.loads(data) is Plain else None)


@pytest.mark.parametrize("serializer", ["json", "pickle", Forgetful])
def test_arguments_that_differ_never_share_a_key(tmp_path, serializer):
    def with_factor(value, factor):
        setattr(value, "_factor" if type(value) is Private else "factor", factor)
        return value

    makers = [functools.partial(kind, "a") for kind in (WithSlot, Identified, Open)]
    makers += [lambda: Counted(1), lambda: Marked(1, 2), collections.OrderedDict, collections.Counter, Private, Plain]
    arguments = [with_factor(make(), factor) for make, factor in itertools.product(makers, (2, 3))]
    arguments += [local_class(factor)("a") for factor in (2, 3)]
    arguments.append(cyclic := Identified("a"))
    cyclic.factor = cyclic
    keys = []
    with nokv.Cache(tmp_path, serializer=serializer) as cache:
        key_of = cache.memoize()(lambda value: None).__cache_key__
        for argument in arguments:
            try:
                keys.append(key_of([argument]))
            except nokv.UsageError:
                assert not dataclasses.is_dataclass(argument) or argument is cyclic
    assert len(set(keys)) == len(keys)


def test_a_key_has_the_attributes_that_decide_about_equality(cache):
    equal, first, second = Counted(1), Identified("a"), Identified("a")
    equal.remembered, first.factor, second.factor = 1, 2, 3
    cache.update([(Counted(1), "counted"), (first, 2), (second, 3)])
    assert (cache[equal], cache[first], cache[second]) == ("counted", 2, 3)


def test_a_stored_none_is_not_a_missing_key(cache):
    cache["a"] = None
    for default in (None, 0):
        with pytest.raises(TypeError):
            cache.incr("a", default=default)
    assert cache.setdefault("a", 1) is None and not cache.add("a", 1) and cache.pop("a", 1) is None


@dataclasses.dataclass
class Row:
    number: object
    note: object = None


class Offer(msgspec.Struct):
    price: float
    at: dt.datetime | None = None


def through_columns(value):
    return codec.encode_entry(value, 0, 0, b"", None)


@pytest.mark.parametrize("make", [Row, Query, lambda item: Row([item], Query(item))])
@pytest.mark.parametrize("collect", [list, tuple, lambda rows: dict(enumerate(rows))])
def test_many_objects_of_one_dataclass_keep_their_types(make, collect):
    items = [1, 1.0, True, None, "1", b"1", (1,), [1], {"": 1}, {1}, Colour.RED, Point(1, 2), *OBJECTS[:9]]
    value = collect(map(make, items))
    entry = through_columns(value)
    assert objects.COLUMNS.encode() in entry
    assert repr(codec.decode_value(entry, None)) == repr(value)


@pytest.mark.parametrize("last", [0.1, -0.0, math.nan, 1, True, None])
def test_many_floats_and_dicts_keep_their_types(last):
    floats = [number / 7 for number in range(20)] + [math.inf, last]
    dicts = [{"a": number} for number in floats]
    for value in (floats, tuple(floats), dicts, [*dicts, {last: 1}], [*dicts, {"": 1}], [*dicts, {"a": (last,)}]):
        assert repr(codec.decode_value(through_columns(value), None)) == repr(value)


def test_one_unusual_object_among_many_keeps_its_class_and_its_attributes():
    rows = [Row(number) for number in range(40)]
    rows[30].extra = 5
    assert vars(codec.decode_value(through_columns(rows), None)[30]) == vars(rows[30])
    rows[30] = Query(1)
    assert codec.decode_value(through_columns(rows), None) == rows
    rows[30] = Row(1)
    del rows[30].number
    with pytest.raises(nokv.UsageError, match="set all its fields"):
        through_columns(rows)


@pytest.mark.parametrize("damage", [(b'"note"', b'"text"'), (b"[0,1,", b"[1,"), (b"null,", b""), (b":Row", b":Point")])
def test_columns_that_do_not_fit_their_class_are_refused(damage):
    entry = through_columns([Row(number) for number in range(40)]).replace(*damage)
    with pytest.raises((objects.UnknownClass, codec.Malformed)):
        codec.decode_value(entry, None)


def test_a_struct_that_does_not_fit_its_annotations_is_still_checked():
    zoned = Offer(math.inf, dt.datetime(2024, 5, 1, tzinfo=zoneinfo.ZoneInfo("Europe/Berlin")))
    for item in (Offer(1.5), zoned):
        assert repr(codec.decode_value(through_columns(item), None)) == repr(item)
    with pytest.raises(nokv.UsageError):
        through_columns(Offer("1.5"))

"""A memoized function returns what the plain one does, whatever its arguments hold."""

import dataclasses
import enum
import functools
import io
import ipaddress
import logging
import os
import re
import sqlite3
import subprocess
import sys
import threading
from collections import defaultdict
from contextlib import closing
from datetime import date, datetime, timedelta, tzinfo
from types import SimpleNamespace
from typing import Any, Generic, TypeVar
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest

import nokv
from nokv.cache import codec
from nokv.cache.record_state import key_json
from nokv.compat import diskcache

T = TypeVar("T")
Mode = enum.StrEnum("Mode", "read")
DENVER, PHOENIX = (datetime(2026, 1, 5, tzinfo=ZoneInfo(f"America/{city}")) for city in ("Denver", "Phoenix"))


class Filter(pydantic.BaseModel, frozen=True):
    owner: str | None = None
    at: datetime | None = None
    anything: Any = None


class Search(pydantic.BaseModel):
    named: dict[str, list[Filter]] = {}
    unordered: frozenset[Filter] = frozenset()


class Account(pydantic.BaseModel):
    name: str = "ada"
    role: str = pydantic.Field(default="", exclude=True)
    since: date | None = pydantic.Field(default=None, exclude=True)
    _tenant: int = 0

    def __eq__(self, other):
        return self.name == other.name


class Meeting(msgspec.Struct, frozen=True):
    times: dict[str, tuple[datetime, ...]]
    end: datetime


class Line(msgspec.Struct):
    text: str
    at: datetime | None = None


class Order(msgspec.Struct):
    lines: list[Line]


class Rule(pydantic.BaseModel):
    network: str
    _parsed: Any

    def model_post_init(self, _context):
        self._parsed = defaultdict(list, networks=[ipaddress.ip_network(self.network)])


class Tenant:
    def __init__(self, name):
        self.name = name


class DiscreetTenant(Tenant):
    def __repr__(self):
        return "<tenant>"


class LockedTenant(DiscreetTenant):
    def __init__(self, name):
        super().__init__(name)
        self.lock = threading.Lock()


class Office(tzinfo):
    def __init__(self, city):
        self.city = city

    def utcoffset(self, _time):
        return timedelta(hours=1)


@dataclasses.dataclass
class Job(Generic[T]):  # noqa: UP046 (users still write this form)
    text: T

    def __post_init__(self):
        self.log = logging.getLogger("jobs")
        self.lock = threading.Lock()

    @functools.cached_property
    def pattern(self):
        return re.compile(self.text)


@dataclasses.dataclass
class Client:
    text: str

    def __post_init__(self):
        self.pages = (page for page in self.text)

    def __getstate__(self):
        return {"text": self.text}


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_each_argument_has_its_own_cached_result(tmp_path, serializer):
    filters = [Filter(), Filter(owner=None), Filter(at=DENVER), Filter(at=PHOENIX)]
    filters += [Filter(anything="read"), Filter(anything=Mode.read)]
    used, patched = Job("b"), Job("b")
    patched.pattern = re.compile(used.pattern.pattern, re.IGNORECASE)
    arguments = [*filters, *(Search(named={"a": [each]}) for each in filters)]
    arguments += [Meeting({}, DENVER), Meeting({}, PHOENIX)]
    arguments += [Job("a"), Job[str]("a"), Job[object]("a"), used, patched]
    elsewhere = Account()
    elsewhere._tenant = 1
    arguments += [Account(), elsewhere, Account(role="reader"), Account(role="writer")]
    arguments += [Account(since=date(2026, 1, day)) for day in (1, 2)]
    texts = [("read", "read"), ("read", Mode.read), (Mode.read, "read"), (Mode.read, Mode.read)]
    arguments += [Order([Line(text) for text in pair]) for pair in texts]
    numbers = iter(range(len(arguments)))
    with nokv.Cache(tmp_path, serializer=serializer) as cache:
        number_of = cache.memoize()(lambda _: next(numbers))
        assert [number_of(each) for each in 2 * arguments] == 2 * [*range(len(arguments))]


def test_equal_models_with_derived_state_share_a_result(cache):
    def arguments():
        rules = [Rule(network=f"127.0.{number}.0/24") for number in range(2)]
        return rules + [Filter(at=DENVER.replace(tzinfo=Office(city))) for city in ("Oslo", "Lagos")]

    numbers = iter(range(8))
    number_of = cache.memoize()(lambda _: next(numbers))
    assert [number_of(each) for each in arguments() + arguments()] == 2 * [0, 1, 2, 3]


@pytest.mark.parametrize("kind", [Tenant, DiscreetTenant, LockedTenant, io.StringIO, pydantic.SecretStr])
def test_a_private_attribute_from_the_context_tells_models_apart(cache, kind):
    current = []

    class Query(pydantic.BaseModel):
        _tenant: Any = pydantic.PrivateAttr(default_factory=lambda: current[-1])

    numbers = iter(range(3))
    number_of = cache.memoize()(lambda _: next(numbers))
    for name, number in (("ada", 0), ("bob", 1), ("ada", 0)):
        current.append(kind(name))
        assert number_of(Query()) == number


def test_a_private_attribute_that_cannot_be_read_prevents_caching(cache):
    class Query(pydantic.BaseModel):
        _source: Any = pydantic.PrivateAttr(default_factory=lambda: source)

    identity_of = cache.memoize()(lambda query: id(query._source))
    with closing(sqlite3.connect(":memory:")) as one, closing(sqlite3.connect(":memory:")) as other:
        for source in (one, other, object(), object()):
            assert identity_of(Query()) == id(source)


def test_a_longer_record_takes_no_more_python_calls(cache):
    key_of = cache.memoize()(repr).__cache_key__

    def calls(count):
        order, files = Order([Line("pen", datetime(2026, 1, 5)) for _ in range(count)]), []
        sys.setprofile(lambda frame, event, _: event == "call" and files.append(frame.f_code.co_filename))
        try:
            codec.encode_entry(order, 0, 0, b"", None)
            key_of(order)
        finally:
            sys.setprofile(None)
        return sum(file.endswith(("record_state.py", "fingerprint.py")) for file in files)

    assert calls(20) >= calls(200) > 0


async def test_an_argument_without_a_key_warns_once_and_is_not_cached(cache, tmp_path, caplog):
    async def text_later(client):
        return client.text

    with diskcache.Cache(tmp_path / "other") as other:
        for decorate in (cache.memoize(), other.memoize(), diskcache.memoize_stampede(other, 60)):
            text_of = decorate(lambda client: client.text)
            assert [text_of(Client(text)) for text in "aab"] == list("aab")
        assert await cache.memoize()(text_later)(Client("a")) == "a"
        assert len(cache) == len(other) == 0
    assert caplog.text.count("runs without its cache") == 4


def test_an_error_of_the_key_function_reaches_the_caller(cache):
    with pytest.raises(ZeroDivisionError):
        cache.memoize(key=lambda number: 1 / number)(lambda number: number)(0)


def test_a_cached_record_keeps_its_unset_fields_and_its_zones(cache):
    skipped = datetime(2026, 3, 8, 2, 30, tzinfo=DENVER.tzinfo)
    repeated = datetime(2026, 11, 1, 1, 30, fold=1, tzinfo=DENVER.tzinfo)
    search = Search(named={"a": [Filter(), Filter(owner=None, at=DENVER)]})
    unordered = Search(unordered={Filter(owner="a"), Filter(at=PHOENIX)})
    meeting = Meeting({"a": (skipped, repeated)}, PHOENIX)
    cache.update(search=search, unordered=unordered, meeting=meeting)
    assert repr(cache["search"].model_dump(exclude_unset=True)) == repr(search.model_dump(exclude_unset=True))
    assert {each.owner: each.model_fields_set for each in cache["unordered"].unordered} == {
        "a": {"owner"},
        None: {"at"},
    }
    assert repr(cache["meeting"]) == repr(meeting)


def test_equal_models_are_one_key(cache):
    cache[Filter()] = 1
    assert cache[Filter(owner=None)] == 1


def test_a_damaged_supplement_gives_a_record_or_an_error_of_the_cache():
    entry = codec.encode_entry(Search(named={"a": [Filter(at=DENVER)]}), 0, 0, b"", None)
    for place in range(entry.rindex(b'{"named"'), len(entry)):
        for damage in (b"", b"7", b"/", b"[]"):
            try:
                found = codec.decode_value(entry[:place] + damage + entry[place + 1 :], None)
            except nokv.NoKVError:
                continue
            assert found.named["a"][0].at == DENVER


class Tagged(pydantic.BaseModel, extra="allow"):
    tags: set[str] = {"a", "b"}
    days: list[date] = []


def test_records_with_sets_are_told_apart_by_their_other_parts(tmp_path):
    days = [date(2026, 1, 1), date(2026, 1, 2)]
    records = [Tagged(tags={"a", "c"}), Tagged(days=days), Tagged(days=days[::-1]), Tagged(x=[1, 2]), Tagged(x=[2, 1])]
    with nokv.Cache(tmp_path) as cache:
        key_of = cache.memoize(name="function")(repr).__cache_key__
        assert len(set(map(key_of, records))) == len(records)


def test_a_key_with_a_set_keeps_the_order_of_its_lists(tmp_path):
    days = [date(2026, 1, 1), date(2026, 1, 2)]
    keys = [Tagged(days=days), Tagged(days=days[::-1])]
    with nokv.Cache(tmp_path) as cache:
        for number, key in enumerate(keys):
            cache[key] = number
        assert [keys[cache[key]] == key for key in cache] == [True, True]


def test_a_key_is_not_decoded_once_for_each_of_its_sets():
    sets, decoded = [{"a", f"b{number}"} for number in range(100)], []

    def decode(data):
        decoded.append(data)
        return msgspec.json.decode(data, type=list[set[str]])

    data = msgspec.json.encode([sorted(each, reverse=True) for each in sets])
    assert key_json(sets, data, decode) == msgspec.json.encode(list(map(sorted, sets)))
    assert len(decoded) <= 2


@pytest.mark.parametrize("tags", [{"a", "b"}, {Mode.read, "b"}])
def test_a_key_is_not_decoded_for_each_list_that_is_as_long_as_its_set(tags):
    value, decoded = (tags, [[9, number] for number in range(100)]), []

    def decode(data):
        decoded.append(data)
        return msgspec.json.decode(data, type=tuple[set[str], list[list[int]]])

    data = msgspec.json.encode([sorted(tags, reverse=True), value[1]])
    assert key_json(value, data, decode) == msgspec.json.encode([sorted(tags), value[1]])
    assert len(decoded) <= 2


def test_equal_sets_are_sorted_although_a_serializer_changes_one():
    def decode(data):
        return {name: {item.lower() for item in items} for name, items in msgspec.json.decode(data).items()}

    value = {"x": {"a", "b"}, "y": {"a", "b"}}
    assert key_json(value, b'{"x":["b","a"],"y":["B","A"]}', decode) == b'{"x":["a","b"],"y":["A","B"]}'


def test_a_model_with_a_set_is_told_apart_by_a_module_an_enum_or_an_extra_field(cache):
    class Task(Tagged):
        module: pydantic.ImportString = os
        level: enum.Enum("Level", "low high") | None = None
        at: datetime | None = None
        parent: Tagged = Tagged()

    tasks = [Task(module="re"), Task(module="io"), Task(level=1), Task(level=2), Task(days=[date.min])]
    tasks += [Task(at=datetime.min), Task(at=datetime.max), Task(parent=Tagged(), x=1), Task(parent=Tagged(x=1))]
    numbers = iter(range(len(tasks)))
    number_of = cache.memoize()(lambda _: next(numbers))
    assert [number_of(each) for each in 2 * tasks] == 2 * [*range(len(tasks))]


class Slotted:
    """Has what msgspec and the cache look for in a class of attrs."""

    __slots__ = ("number",)
    __attrs_attrs__ = (SimpleNamespace(name="number"),)

    def __init__(self, number):
        self.number = number


class Labelled(msgspec.Struct):
    labels: set[Any]
    item: Any = None


def test_a_struct_with_a_set_is_told_apart_by_an_object_of_attrs(cache):
    key_of = cache.memoize()(repr).__cache_key__
    first, second = (Labelled({"a", "b"}, Slotted(number)) for number in (1, 2))
    assert key_of(first) != key_of(second)


def test_a_set_of_numbers_keeps_the_key_that_release_0_7_0_gave_it():
    record = Labelled({1, 2, 300})
    assert b'{"labels":[1,2,300],"item":null}' in codec.encode_key(record)


KEYS_OF_SETS = """
import datetime, enum, sys, msgspec, pydantic, nokv
from nokv.cache.codec import encode_key
WORDS = frozenset("tea ink pen nib wax map".split())
Word = enum.Enum("Word", sorted(WORDS))
class Inner(pydantic.BaseModel, frozen=True):
    tags: frozenset[str]
class Model(pydantic.BaseModel):
    words: set[Word]
    inner: dict[str, Inner]
class Nested(pydantic.BaseModel):
    groups: set[Inner]
class Mixed(pydantic.BaseModel):
    days: set[datetime.date | None] = {None, *map(datetime.date.fromordinal, range(1, 7))}
    pairs: set[tuple[str, int]] = {(word, 1) for word in WORDS}
class Struct(msgspec.Struct):
    tags: frozenset[str]
records = [Model(words=set(Word), inner={"a": Inner(tags=WORDS)}), Struct(WORDS), Mixed()]
nested = Nested(groups={Inner(tags=WORDS - {word}) for word in WORDS})
for serializer, arguments in (("json", [*records, nested]), ("pickle", records)):
    with nokv.Cache(sys.argv[1], serializer=serializer) as cache:
        print(*map(cache.memoize(name="function")(repr).__cache_key__, arguments), sep="\\n")
print(*map(encode_key, [*records, nested]), sep="\\n")
"""


@pytest.mark.long(ci=True)
def test_records_with_sets_have_the_same_keys_in_every_process(tmp_path):
    command = [sys.executable, "-c", KEYS_OF_SETS, tmp_path]
    first, second = (subprocess.check_output(command, env=os.environ | {"PYTHONHASHSEED": seed}) for seed in "12")
    assert first.splitlines() == second.splitlines()

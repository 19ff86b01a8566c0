"""A write either raises, or a read returns a value equal to the one that was passed at the time of the call.

Each case draws a type, values, a kind of handle and one of its writing methods. The values fit their type only as far
as a type checker can tell, or not at all. After the call, the test overwrites each buffer and container that it passed.
A new writing method fails `test_every_writing_method_is_drawn` until it is listed here.
"""

import array
import asyncio
import collections
import contextlib
import copy
import dataclasses
import datetime as dt
import enum
import inspect
import itertools
import math
import os
import random
import types
import typing
import uuid
from decimal import Decimal
from typing import Any, NamedTuple, TypedDict

import msgspec
import numpy
import pydantic
import pytest

import nokv
import nokv.aio
from tests.counts import count

pytestmark = pytest.mark.counted
FIRST_SEED = int(os.environ.get("NOKV_TEST_SEED", "0"))
CASES = count(250, 3000, 100_000)


# -- types and values -------------------------------------------------------------------------------------------------
class Colour(enum.Enum):
    RED = "red"


class Level(enum.IntEnum):
    HIGH = 3


class Span(NamedTuple):
    start: int
    note: Any


class Named(TypedDict):
    name: str


SCALARS = {
    int: [0, -1, 2**53 + 1, 2**63 - 1, 2**70, True, Level.HIGH],
    float: [0.5, -0.0, 1e300, math.inf, math.nan, 3, 2**53 + 1],
    bool: [False, True],
    str: ["", "null", "1", "nan", "2026-01-01", "grün\0", "\ud83d\ude00"],
    bytes: [b"", b"\xde\xad", b"ba\0bb\0"],
    Decimal: [Decimal("1.10"), Decimal("1e-40")],
    uuid.UUID: [uuid.UUID(int=7)],
    dt.date: [dt.date(2026, 1, 2), dt.datetime(2026, 1, 2, 3)],
    dt.datetime: [
        dt.datetime(2026, 1, 2, 3, 4, 5, 6),
        dt.datetime(2026, 1, 2, tzinfo=dt.timezone(dt.timedelta(0, 90))),
    ],
    dt.timedelta: [dt.timedelta(-1, 2, 3)],
    Colour: [Colour.RED],
    type(None): [None],
}
KEY_PARTS = [int, float, bool, str, bytes, dt.date, dt.datetime, uuid.UUID]
class_numbers = itertools.count()


def draw_type(rng, depth):
    """Return a type, and a function that makes a value for it."""
    if depth == 0:
        kind = rng.choice([*SCALARS, Any, Any, dict, list])
        if kind in SCALARS:
            return kind, lambda: rng.choice(SCALARS[kind if rng.random() < 0.9 else rng.choice(list(SCALARS))])
        if kind is dict:
            return kind, lambda: {rng.choice(["a", "", 200, None]): draw_type(rng, 0)[1]()}
        if kind is list:
            return kind, lambda: [draw_type(rng, 0)[1]()]
        return kind, lambda: draw_type(rng, rng.randrange(2))[1]()
    if rng.random() < 0.5:
        return draw_record(rng, depth)
    inner, make = draw_type(rng, rng.randrange(depth))
    return rng.choice(
        [
            (list[inner], lambda: rng.choice([list, list, tuple])(make() for _ in range(rng.randrange(3)))),
            (tuple[inner, ...], lambda: rng.choice([tuple, tuple, list])([make()])),
            (dict[str, inner], lambda: rng.choice([dict, collections.OrderedDict])(b=make(), a=make())),
            (dict[int, inner], lambda: {rng.choice([1, "1"]): make()}),
            (inner | None if inner is not Any else Any, lambda: rng.choice([None, make()])),
            (frozenset[int], lambda: rng.choice([set, frozenset, list])([1, 2])),
            (Span, lambda: Span(1, make())),
            (Named, lambda: {"name": "a"} | rng.choice([{}, {"more": make()}])),
        ]
    )


def draw_record(rng, depth):
    """Return a class of records, and a function that makes an object of it or of a subclass."""
    drawn = {f"field_{number}": draw_type(rng, rng.randrange(depth)) for number in range(rng.randrange(1, 3))}
    fields = [("text", str), *((name, kind) for name, (kind, _) in drawn.items())]
    library = rng.choice(["dataclass", "dataclass", "msgspec", "pydantic"])
    hook = rng.choice([None, None, None, lambda text: "/" + text, str.strip])

    def post_init(self, *_context):
        self.text = hook(self.text)

    def define(fields, *bases):
        name = f"Record{next(class_numbers)}"
        hooks = {"model_post_init" if library == "pydantic" else "__post_init__": post_init} if hook else {}
        if library == "dataclass":
            return dataclasses.make_dataclass(name, fields, bases=bases, namespace=hooks)
        if library == "msgspec":
            return msgspec.defstruct(name, fields, bases=bases or None, namespace=hooks)
        config = pydantic.ConfigDict(arbitrary_types_allowed=True)
        namespace = {"__annotations__": dict(fields), "model_config": config, "__module__": __name__, **hooks}
        return type(name, bases or (pydantic.BaseModel,), namespace)

    kind = define(fields)

    def make():
        arguments = {"text": " a"} | {name: make_field() for name, (_, make_field) in drawn.items()}
        made = kind
        if rng.random() < 0.15:
            made, arguments["reason"] = define([("reason", str)], kind), "broken"
        return made.model_construct(**arguments) if library == "pydantic" else made(**arguments)

    return kind, make


def draw_buffers(rng):
    """Return a function that fills one buffer again for each value, and returns it."""
    buffer = bytearray(8)
    view = rng.choice([lambda: buffer, lambda: memoryview(buffer), lambda: numpy.frombuffer(buffer, "u2")])()
    numbers = array.array("H", [0] * 4)

    def fill():
        buffer[:] = rng.randbytes(8)
        return view

    def fill_array():
        numbers[0] = rng.randrange(1 << 16)
        return numbers

    return rng.choice([fill, fill, fill_array])


def draw_values(rng, *, typed):
    """Return the argument `value` of a typed view, and a function that makes values."""
    if not typed or rng.random() < 0.2:
        return bytes, draw_buffers(rng)
    if rng.random() < 0.1:
        kinds = rng.choice([tuple(rng.choices(KEY_PARTS, k=2)), (bytes, bytes)])
        forms = [tuple, tuple, list, lambda parts: parts[0]]
        return kinds, lambda: rng.choice(forms)([rng.choice(SCALARS[kind]) for kind in kinds])
    return draw_type(rng, rng.randrange(3))


def is_buffer(value):
    return isinstance(value, (bytearray, memoryview, array.array, numpy.ndarray))


def spoil(value):
    """Overwrite a value, as a program does that uses it again."""
    if is_buffer(value):
        raw = memoryview(value).cast("B")
        raw[:] = b"\xee" * len(raw)
    elif isinstance(value, (list, dict, set)):
        value.clear()
    elif hasattr(value, "text"):
        value.text = "spoiled"


def same(given, found):
    """Return True if two values are equal, taking NaN as equal to itself."""
    return given == found or ("nan" in repr(given) and repr(given) == repr(found))


def as_declared(kind, value):
    """Return a value whose collections have the classes that `kind` declares, which is how a typed view returns it."""
    origin, arguments = typing.get_origin(kind), typing.get_args(kind)
    if origin in (typing.Union, types.UnionType):
        return as_declared(arguments[0], value)
    if origin in (list, tuple, frozenset) and isinstance(value, (list, tuple, set, frozenset)):
        return origin(as_declared(arguments[0], item) for item in value)
    if origin is dict and isinstance(value, dict):
        return {key: as_declared(arguments[1], item) for key, item in value.items()}
    if type(value) is kind and hasattr(value, "text"):
        for name, annotation in kind.__annotations__.items():
            setattr(value, name, as_declared(annotation, getattr(value, name)))
    return value


# -- one write --------------------------------------------------------------------------------------------------------
class Write:
    """Makes the arguments of a write, and remembers what they were when they were passed."""

    def __init__(self, rng, make_value, *, byte_keys, kind=Any):
        self._kind = kind
        self._rng, self._make_value = rng, make_value
        self._key = bytearray(8) if byte_keys and rng.random() < 0.5 else None
        self._passed = [self._key]
        self.expected = {}
        self.is_lazy = False  # the call takes its pairs from a generator, at a time of its own choice

    def pair(self):
        name, value = self._rng.randbytes(8), self._make_value()
        self.expected[name] = bytes(value) if is_buffer(value) else as_declared(self._kind, copy.deepcopy(value))
        self._passed.append(value)
        if self._key is None:
            return name, value
        self._key[:] = name
        return self._key, value

    def pairs(self):
        """Return a generator of several pairs, or a collection with one."""
        if self._rng.random() < 0.6:
            self.is_lazy = True
            return (self.pair() for _ in range(3))
        key, value = self.pair()
        self._passed.append(collection := self._rng.choice([[(key, value)], {bytes(key): value}]))
        return collection

    def spoil(self):
        for each in self._passed:
            spoil(each)


METHODS = {
    "put": lambda method, write: method(*write.pair()),
    "set": lambda method, write: method(*write.pair()),
    "add": lambda method, write: method(*write.pair()),
    "__setitem__": lambda method, write: method(*write.pair()),
    "setdefault": lambda method, write: method(*write.pair()),
    "put_many": lambda method, write: method(write.pairs()),
    "update": lambda method, write: method(write.pairs()),
}
REFUSED = (nokv.UsageError, nokv.BytesRequired)


def call_some_method(rng, handle, write):
    is_view = hasattr(handle, "raw")  # Its `add` is for declared families, and takes no key.
    name = rng.choice([name for name in METHODS if hasattr(handle, name) and not (is_view and name == "add")])
    return name, lambda: METHODS[name](getattr(handle, name), write)


class Tally:
    """Counts the writes that were accepted, so that a product that refuses everything fails."""

    def __init__(self):
        self.accepted = self.refused = 0

    def check(self, case, write, found):
        self.accepted += 1
        for (key, given), value in zip(write.expected.items(), found, strict=True):
            assert same(given, value), f"{case}: {given!r} under {key!r} came back as {value!r}"

    def finish(self):
        assert self.accepted > self.refused > 0


def seeded_cases(cases):
    for seed in range(FIRST_SEED, FIRST_SEED + cases):
        yield f"NOKV_TEST_SEED={seed}", random.Random(seed)


def draw_view(rng, keyspace):
    """Return a handle or a typed view of it, and the arguments of a write. Return None for a type that is refused."""
    typed = rng.random() < 0.75
    kind, make = draw_values(rng, typed=typed)
    try:
        view = keyspace.typed(key=bytes, value=kind) if typed else keyspace
    except nokv.UsageError:
        return None
    return view, Write(rng, make, byte_keys=True, kind=kind)


def collecting(view, block):
    """Return the handle with which a transaction or a batch writes to the keyspace of `view`."""
    return view.within(block) if hasattr(view, "within") else block


def check_blocking(db, cases):
    tally, family = Tally(), db.family("round trip", create=True)
    for case, rng in seeded_cases(cases):
        begin = rng.choice([None, None, db.transaction, db.write_batch])
        if (drawn := draw_view(rng, db if begin else rng.choice([db, family]))) is None:
            continue
        view, write = drawn
        try:
            with begin() if begin else contextlib.nullcontext() as block:
                handle = collecting(view, block) if begin else view
                name, call = call_some_method(rng, handle, write)
                if name == "setdefault" and begin == db.write_batch:
                    continue  # a batch cannot read
                call()
                write.spoil()
        except REFUSED:
            tally.refused += 1
        else:
            tally.check(f"{case}, {name} of {handle!r}", write, view.get_many(list(write.expected)))
    tally.finish()


async def check_asyncio(db, cases):
    tally, family = Tally(), await db.family("round trip", create=True)
    for case, rng in seeded_cases(cases):
        begin = rng.choice([None, None, db.transaction, db.write_batch])
        if (drawn := draw_view(rng, db if begin else rng.choice([db, family]))) is None:
            continue
        view, write = drawn
        try:
            async with begin() if begin else contextlib.nullcontext() as block:
                handle = collecting(view, block) if begin else view
                name, call = call_some_method(rng, handle, write)
                if name == "setdefault" and begin == db.write_batch:
                    continue
                await spoil_while_waiting(call(), write)
        except REFUSED:
            tally.refused += 1
        else:
            tally.check(f"{case}, {name} of {handle!r}", write, await view.get_many(list(write.expected)))
    tally.finish()


async def spoil_while_waiting(result, write):
    """Overwrite the arguments as soon as the call has begun, as another task can."""
    if not inspect.isawaitable(result):
        write.spoil()
        return
    task = asyncio.ensure_future(result)
    await asyncio.sleep(0)
    if not write.is_lazy:
        write.spoil()
    await task


def check_cache(cache, cases):
    tally = Tally()
    for case, rng in seeded_cases(cases):
        buffer = bytearray()

        def refill(buffer=buffer, rng=rng):
            buffer[:] = rng.randbytes(8)
            return buffer

        write = Write(rng, refill if rng.random() < 0.1 else draw_type(rng, rng.randrange(3))[1], byte_keys=False)
        name, call = call_some_method(rng, cache, write)
        try:
            call()
        except REFUSED:
            tally.refused += 1
        else:
            write.spoil()
            tally.check(f"{case}, {name}", write, [cache.get(key, "a miss") for key in write.expected])
    tally.finish()


@pytest.mark.sample(1)
# -- the handles ------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("shared", [False, True])
def test_a_directory(tmp_path, shared):
    with nokv.open(tmp_path, shared=shared) as db:
        check_blocking(db, CASES)


async def test_a_directory_with_asyncio(tmp_path):
    async with nokv.aio.open(tmp_path) as db:
        await check_asyncio(db, CASES)


def test_a_cache(tmp_path):
    with nokv.Cache(tmp_path) as cache:
        check_cache(cache, CASES)


@pytest.mark.e2e
@pytest.mark.long(ci=True)
def test_a_cluster(nokv_cluster):
    from nokv.client import AsyncClusterClient

    async def with_asyncio():
        async with AsyncClusterClient(cluster.coordinators, timeout_s=60) as db:
            await db.clear()
            await (await db.family("round trip")).clear()
            await check_asyncio(db, CASES)

    cluster = nokv_cluster(stores=1)
    check_blocking(cluster.connect(timeout_s=60), CASES)
    asyncio.run(with_asyncio())
    with nokv.Cache(cluster.coordinators[0], timeout_s=60) as cache:
        check_cache(cache, CASES)


def test_every_writing_method_is_drawn():
    """A method writes a caller's value if it has a parameter for one."""
    from nokv.api import protocols

    classes = [nokv.DB, nokv.Typed, nokv.Cache, nokv.aio.AsyncDB, protocols.Store, protocols.Transaction]
    for name, method in itertools.chain.from_iterable(inspect.getmembers(each, callable) for each in classes):
        with contextlib.suppress(ValueError):  # a compiled method without a signature
            if not name.startswith("_") and {"value", "pairs"} & inspect.signature(method).parameters.keys():
                assert name in (*METHODS, "typed", "declare", "value_bytes")

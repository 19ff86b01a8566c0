"""Generates correctly typed record classes, with the habits that classes of real programs have."""

import dataclasses
import enum
import functools
import logging
import re
import threading
import types
from collections import Counter
from collections.abc import Mapping, Sequence, Set
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
from report import rng

T = TypeVar("T")
NOON = datetime(2026, 1, 5, 12, 0, 0, 7)
WholeSeconds = Annotated[datetime, pydantic.PlainSerializer(lambda at: at.isoformat(timespec="seconds"))]


class State(enum.Enum):
    OPEN = "open"
    PAID = "paid"


class Point(NamedTuple):
    x: int
    y: float


@dataclasses.dataclass
class Address:
    lines: list[str]


# Each field has an annotation, and two values that a function can tell apart.
FIELDS = {
    "number": (int, 1, 2**60),
    "ratio": (float, 0.1, 1e300),
    "text": (str, "null", "grün"),
    "data": (bytes, b"", b"abc"),
    "price": (Decimal, Decimal("1.10"), Decimal("1.1")),
    "uuid": (UUID, UUID(int=1), UUID(int=2)),
    "day": (date, date.min, NOON.date()),
    "at": (datetime, NOON, NOON.replace(tzinfo=UTC)),
    "zoned": (datetime, *(NOON.replace(tzinfo=ZoneInfo(f"America/{city}")) for city in ("Denver", "Phoenix"))),
    "seconds": (WholeSeconds, NOON, NOON + timedelta(1)),
    "span": (timedelta, timedelta(0), timedelta(-1, 2, 3)),
    "state": (State, State.OPEN, State.PAID),
    "mode": (Literal["r", "w"], "r", "w"),
    "either": (int | str | None, 1, "1"),
    "point": (Point, Point(1, 2.5), Point(2, 2.5)),
    "address": (Address | None, Address(["a"]), None),
    "tags": (Sequence[str], (), ["a"]),
    "rows": (list[Sequence[int]], [(1, 2)], [[1], [2]]),
    "ids": (Set[int], frozenset([1]), frozenset([2])),
    "pair": (tuple[str, int], ("a", 1), ("a", 2)),
    "counts": (Mapping[str, int], Counter("aab"), {"b": 1, "a": 2}),
    "by_id": (dict[int, date], {1: date.max}, {}),
    "details": (dict[str, Any], {"a": [1, None]}, {"a": [True, None]}),
}


def _setting(name, make):
    return {"__post_init__": lambda self: object.__setattr__(self, name, make())}


def _state_without_lock(self):
    return {name: item for name, item in vars(self).items() if name != "lock"}


def _with_property():
    return {"derived": functools.cached_property(lambda self: re.compile("a+"))}


# Each style makes the members and the options of its class.
STYLES = {
    "dataclass": lambda: ({}, {}),
    "dataclass with slots": lambda: ({}, {"slots": True, "frozen": True}),
    "dataclass with a type parameter": lambda: ({}, {"bases": (Generic[T],)}),
    "dataclass with a logger": lambda: (_setting("log", lambda: logging.getLogger("jobs")), {}),
    "dataclass with a lock": lambda: (_setting("lock", threading.Lock), {"eq": False}),
    "dataclass with a state": lambda: (_setting("lock", threading.Event) | {"__getstate__": _state_without_lock}, {}),
    "dataclass with a property": lambda: (_with_property(), {"frozen": True}),
    "struct": lambda: ({}, {}),
    "struct as an array": lambda: ({}, {"array_like": True, "frozen": True}),
    "model": lambda: ({}, {}),
    "model that is frozen": lambda: ({}, {"frozen": True}),
    "model with a lock": lambda: ({"_lock": pydantic.PrivateAttr(default_factory=threading.Lock)}, {}),
    "model with a property": lambda: (_with_property(), {}),
}


def generate(count):
    """Yield a description, a class, and three of its objects. The second and the third differ little from the first."""
    for number in range(count):
        style = list(STYLES)[number % len(STYLES)]
        names = rng.sample(list(FIELDS), rng.randint(1, 3))
        kind = _define(f"Record{number}", style, names)
        make = kind[str] if issubclass(kind, Generic) else kind
        values = {name: FIELDS[name][1] for name in names}
        changes = [{}, {names[0]: FIELDS[names[0]][2]}, {"owner": None}]
        yield f"{style} ({', '.join(names)}) #{number}", kind, [make(**values | change) for change in changes]


def _define(name, style, names):
    members, options = STYLES[style]()
    annotations = {field: FIELDS[field][0] for field in names} | {"owner": str | None}
    members |= {"__module__": __name__, "__annotations__": annotations, "owner": None}
    if style.startswith("dataclass"):
        plain = types.new_class(name, options.pop("bases", ()), {}, lambda body: body.update(members))
        kind = dataclasses.dataclass(plain, **options)
    else:
        base = msgspec.Struct if style.startswith("struct") else pydantic.BaseModel
        kind = type(base)(name, (base,), members, **options)
    globals()[name] = kind
    return kind


def use(record):
    """Use a record as a program does, and return a text with all that the program can see of it."""
    getattr(record, "derived", None)
    seen = {name: getattr(record, name) for name in type(record).__annotations__}
    if "at" in seen:
        seen["at"] = seen["at"].isoformat()  # Each library has its own class for UTC.
    if "counts" in seen:
        seen["counts"] = dict(seen["counts"])  # The annotation promises only a mapping.
    return f"{seen} {sorted(getattr(record, 'model_fields_set', ()))}"

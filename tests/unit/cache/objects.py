"""Objects of many types for a cache to store."""

import collections
import dataclasses
import datetime as dt
import enum
import uuid
import zoneinfo
from decimal import Decimal
from fractions import Fraction
from pathlib import Path, PurePosixPath
from typing import NamedTuple

Colour = enum.Enum("Colour", "RED GREEN")
Access = enum.IntFlag("Access", "READ WRITE")


class Point(NamedTuple):
    x: int
    y: object


@dataclasses.dataclass(frozen=True, slots=True)
class Query:
    year: object


OBJECTS = [
    dt.date(2024, 5, 1),
    dt.datetime(2024, 5, 1),
    dt.datetime(2024, 10, 27, 2, 30, fold=1, tzinfo=zoneinfo.ZoneInfo("Europe/Berlin")),
    dt.datetime(2024, 5, 1, tzinfo=dt.UTC),
    dt.time(1, 2, 3, 4, dt.timezone(dt.timedelta(hours=-3), "west")),
    dt.timedelta(-1, 2, 3),
    Decimal("1.50"),
    Fraction(1, 3),
    1 + 2j,
    uuid.UUID(int=5),
    Path("a/b"),
    PurePosixPath("a/b"),
    Colour.RED,
    Access.READ | Access.WRITE,
    Point(1, 2),
    (1, 2),
    Query(Point(1, Colour.GREEN)),
    bytearray(b"a"),
    collections.OrderedDict(b=1, a=2),
    collections.Counter("aab"),
    collections.deque([1], 3),
]

"""The fuzz targets for stored declarations, and for the compiled reader of fields."""

import contextlib
import json
import math
import struct
from binascii import crc32
from dataclasses import dataclass, field, replace
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Any, Literal
from uuid import UUID

import msgspec

from nokv._ext.typed.arrays import BatchBuilder, TooLarge
from nokv._ext.typed.entries import Changes
from nokv._ext.typed.rows import encode_int
from nokv.api.schema.changes import Wanted, declared
from nokv.api.schema.classes import known_fields
from nokv.api.schema.codec import decode_declaration, encode_declaration
from nokv.api.schema.keepers import keeper_for, stored_keeper
from nokv.api.schema.layouts import key_layout, value_layout
from nokv.api.schema.model import Definition, Outdated, Schema
from nokv.api.schema.reading import FieldReads
from nokv.api.schema.unknown import keep_unknown
from nokv.errors import SchemaMismatch, UsageError
from tests.fuzz.target import Target, put32


@dataclass
class Place:
    city: str
    since: date | None = None


@dataclass
class Person:
    name: str
    born: datetime
    age: int = 0
    height: float = 1.5
    kind: Literal["a", "b"] = "a"
    is_known: bool = False
    token: UUID | None = None
    owes: Decimal = Decimal(0)
    home: Place | None = None
    places: list[Place] = field(default_factory=list)
    scores: dict[str, int] = field(default_factory=dict)
    notes: Any = None


SCHEMA = Schema(key_layout(int), value_layout(Person))
INDEXES = (
    Definition("name", ("name", "born"), unique=True, casefold=True),
    Definition("city", ("places.city", "home.since", "owes", "height", "token", "kind", "is_known", "age")),
)
DECLARATION = declared(None, Wanted("people", SCHEMA, INDEXES))
PEOPLE = [
    Person("Ada", datetime(1815, 12, 10)),
    Person(
        'é"\\\n\U0001f600', datetime(2026, 1, 1, 1, 2, 3, 4), -(2**70), 1e300, "b", True, UUID(int=7), Decimal("1.50")
    ),
    Person(
        "", datetime.max, home=Place("a", date.min), places=[Place("b"), Place("c")], scores={"x": 1}, notes=[{"y": []}]
    ),
]
KEY = encode_int(1)


def declarations() -> Target:
    record = msgspec.json.encode(PEOPLE[2])

    def seal(data: bytearray) -> None:
        if len(data) >= 4:
            put32(data, len(data) - 4, crc32(data[:-4]))

    def parse(data: memoryview) -> None:
        keeper = stored_keeper("people", bytes(data))  # This never raises, because the database must still open.
        found = decode_declaration(bytes(data), "people")
        assert decode_declaration(encode_declaration(found), "people") == found
        if keeper is not None:
            with contextlib.suppress(SchemaMismatch, UsageError):  # The record need not fit.
                Changes(keeper).write(KEY, record, record, None, True, False)

    upgrading = replace(DECLARATION, outdated=(Outdated(b"z", 1, value_layout(Place)),), version=2, cursor=b"a")
    pairs = declared(None, Wanted("pairs", Schema(key_layout((str, date | None)), value_layout((int, bytes)))))
    return Target(list(map(encode_declaration, (DECLARATION, upgrading, pairs))), parse, (1, 30, 900), None, seal)


def record_fields() -> Target:
    """Whatever the check of a declared family accepts, the class must decode, and the reader and the builder of Arrow's
    arrays must find the same fields."""
    keeper = keeper_for("people", DECLARATION)
    names = ("name", "born", "age", "height", "kind", "is_known", "token", "owes", "home.city")
    read = FieldReads(SCHEMA).decoder(names, keys=False)
    decoder = msgspec.json.Decoder(Person, strict=False)
    plain = msgspec.json.encode(PEOPLE[0])
    places, columns = FieldReads(SCHEMA).plain((*names, "home.since", "places"))
    types = [place.type for place in places]

    def check_arrays(data: bytes) -> None:
        """A row that fails halfway must leave no trace, and any other has the values of the reader."""
        builder, rows = BatchBuilder(columns, types), [(KEY, plain)]
        builder.add(rows)
        for row in (KEY, data), (KEY, plain):
            with contextlib.suppress(ValueError, TooLarge):
                builder.add([row])
                rows.append(row)
        assert builder.count == len(rows)
        for kind, array, values in zip(types, builder.take(), columns.lists_of(rows), strict=True):
            found = array.objects or [_value_in(array.buffers, kind.name, at) for at in range(len(rows))]
            expected = values if array.objects else list(map(_as_in_arrow, values))
            assert repr(found) == repr(expected), kind

    def parse(view: memoryview) -> None:
        data = bytes(view)
        keep_unknown(known_fields(Place), b'{"city":"a"}', data)
        Changes(keeper).write(KEY, data, plain, None, False, False)  # Any bytes may be stored before a declaration.
        check_arrays(data)
        keeper.check(KEY, data)
        json.loads(data)
        person = decoder.decode(data)
        expected = (*(getattr(person, name) for name in names[:-1]), person.home and person.home.city)
        for name, own, found in zip(names, expected, read((KEY, data)), strict=True):
            assert own == found or (math.isnan(own) and math.isnan(found)), name
        Changes(keeper).write(KEY, plain, data, None, False, False)

    spaced = json.dumps(json.loads(msgspec.json.encode(PEOPLE[1])), indent=1).encode()
    return Target([*map(msgspec.json.encode, PEOPLE), spaced], parse, (2, 100, 3000))


def _value_in(buffers: list[bytearray], kind: str, at: int) -> Any:
    """Read one value of an array, as Arrow's format defines it."""
    validity, values, *data = buffers
    if not validity[at // 8] >> at % 8 & 1:
        return None
    if kind == "bool":
        return bool(values[at // 8] >> at % 8 & 1)
    if kind == "str":
        start, end = struct.unpack_from("ii", values, 4 * at)
        return data[0][start:end].decode()
    return memoryview(values).cast({"int": "q", "float": "d", "date": "i", "datetime": "q"}[kind])[at]


def _as_in_arrow(value: Any) -> Any:
    if isinstance(value, datetime):
        return (value - datetime(1970, 1, 1, tzinfo=value.tzinfo and UTC)) // timedelta(microseconds=1)
    return (value - date(1970, 1, 1)).days if isinstance(value, date) else value

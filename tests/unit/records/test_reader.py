"""The compiled reader of fields agrees with `json.loads`, and its answers with those of Python on the decoded
records."""

import enum
import json
import math
import os
import random
import statistics
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from typing import Any, NamedTuple, NewType
from uuid import UUID

import msgspec
import pydantic
import pytest

import nokv
from nokv._ext.typed.rows import encode_int
from nokv.api.schema.layouts import key_layout, value_layout
from nokv.api.schema.model import Schema
from nokv.api.schema.reading import FieldReads
from tests.counts import count

FIRST_SEED = int(os.environ.get("NOKV_TEST_SEED", "1"))
CHARACTERS = 'ab "\\/\b\f\n\r\t\0\x1f\x7f{}[]:,éß\u2028\uffff\U0001f600'
NAMES = ("text", "number", "real", "flag", "other", "inner.text", "inner.number")
Inner = make_dataclass("Inner", [("text", str, "deep"), ("number", int | None, None)])
Outer = make_dataclass(
    "Outer",
    [
        ("text", str, "none"),
        ("number", int, 7),
        ("real", float, 0.5),
        ("flag", bool | None, None),
        ("other", Any, None),
        ("inner", Inner | None, None),
    ],
)


def some_text(rng):
    return "".join(rng.choices(CHARACTERS, k=rng.choice([0, 1, 3, 7, 8, 9, 40])))


def some_number(rng):
    bits = rng.choice([0, 3, 31, 53, 63, 64, 200])
    return rng.choice([1, -1]) * ((1 << bits) + rng.randint(-2, 2))


def some_real(rng):
    return rng.choice([0.0, -0.0, 0.1, 5e-324, 1.7976931348623157e308, rng.random() * 10 ** rng.randint(-30, 30), 3])


def some_json(rng, depth=0):
    """Nested objects have the names of the wanted fields too, which the reader must pass over."""
    makers = [some_text, some_number, some_real, lambda _: rng.choice([None, True, False])]
    if depth < 4:
        makers.append(lambda _: [some_json(rng, depth + 1) for _ in range(rng.randrange(3))])
        makers.append(
            lambda _: {rng.choice(["text", "inner", some_text(rng)]): some_json(rng, depth + 1) for _ in "ab"}
        )
    return rng.choice(makers)(rng)


def some_record(rng, fields):
    chosen = [(name, make(rng)) for name, make in fields.items() if rng.random() < 0.7]
    chosen += [(f"text{some_text(rng)}.", some_json(rng)) for _ in range(rng.randrange(3))]
    rng.shuffle(chosen)
    return dict(chosen)


def some_document(rng):
    def inner(_):
        return rng.choice([None, some_record(rng, {"text": some_text, "number": some_number})])

    makers = {"text": some_text, "number": some_number, "real": some_real, "other": some_json, "inner": inner}
    record = some_record(rng, makers | {"flag": lambda _: rng.choice([None, True, False])})
    text = json.dumps(record, ensure_ascii=rng.random() < 0.5, indent=rng.choice([None, None, 1, "\t"]))
    return text.replace('"text":', '"te\\u0078t":', rng.randrange(2)).encode()


def expected_fields(data):
    record = {"text": "none", "number": 7, "real": 0.5, "flag": None, "other": None, "inner": None} | json.loads(data)
    inner = (
        {"text": None, "number": None}
        if record["inner"] is None
        else {"text": "deep", "number": None} | record["inner"]
    )
    return (
        record["text"],
        record["number"],
        float(record["real"]),
        record["flag"],
        record["other"],
        *map(inner.get, ("text", "number")),
    )


@pytest.mark.counted
def test_the_reader_agrees_with_json_loads():
    reads = FieldReads(Schema(key_layout(int), value_layout(Outer)))
    for seed in range(FIRST_SEED, FIRST_SEED + count(1500, 30_000, 1_000_000)):
        rng = random.Random(seed)
        data = some_document(rng)
        wanted = rng.sample(range(len(NAMES)), rng.randint(1, len(NAMES)))
        found = reads.decoder([NAMES[at] for at in wanted], keys=False)((encode_int(1), data))
        expected = tuple(expected_fields(data)[at] for at in wanted)
        assert repr(found) == repr(expected), f"NOKV_TEST_SEED={seed}: {data!r}"


@pytest.mark.counted
def test_a_long_fraction_is_rounded_as_python_rounds_it():
    """Half of the numbers are next to the middle between two doubles, where a second rounding would show."""
    read = FieldReads(Schema(key_layout(int), value_layout(Outer))).decoder("real", keys=False)
    rng = random.Random(FIRST_SEED)
    for _ in range(count(5000, 100_000, 5_000_000)):
        number = rng.random() * 10 ** rng.randint(-3, 18)
        exact = Decimal(number) + Decimal(math.ulp(number)) / 2 * rng.randrange(2)
        text = rng.choice(["", "-"]) + f"{exact:.25f}"[: rng.randint(14, 22)].rstrip(".")
        data = b'{"real":%b}' % text.encode()
        assert read((encode_int(1), data)) == float(text), f"NOKV_TEST_SEED={FIRST_SEED}: {text}"


class Level(enum.IntEnum):
    LOW = -1
    HIGH = 300


class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"


Code = NewType("Code", str)


@dataclass
class Address:
    city: str
    floor: int | None = None


@dataclass
class Plain:
    code: Code
    level: Level
    price: Decimal
    at: datetime
    weight: float
    color: Color | None = None
    address: Address | None = None
    tags: list[str] = field(default_factory=list)


class Struct(msgspec.Struct, rename={"weight": "w"}, omit_defaults=True):
    code: Code
    level: Level
    price: Decimal
    at: datetime
    weight: float
    color: Color | None = None
    address: Address | None = None
    tags: list[str] = []


class Model(pydantic.BaseModel):
    code: Code
    level: Level
    price: Decimal
    at: datetime
    weight: float
    color: Color | None = None
    address: Address | None = None
    tags: list[str] = []


def some_item(rng, kind, number):
    zone = timezone(timedelta(hours=rng.randint(-11, 11)))
    return kind(
        code=f"{some_text(rng)}{number}",
        level=rng.choice(list(Level)),
        price=Decimal(rng.randint(-500, 500)).scaleb(rng.randint(-3, 2)),
        at=(datetime(2026, 1, 1, tzinfo=UTC) + timedelta(hours=rng.randrange(5))).astimezone(zone),
        weight=rng.uniform(-1, 1),
        color=rng.choice([None, *Color]),
        address=rng.choice([None, Address("Oslo"), Address("Rome", rng.randrange(3))]),
        tags=rng.sample(["a", "b", "c"], rng.randrange(3)),
    )


def field_of(record, path):
    for name in path.split("."):
        record = getattr(record, name, None)
    return record


def in_order(value):
    return (False,) if value is None else (True, value.value if isinstance(value, enum.Enum) else value)


@pytest.mark.parametrize("kind", [Plain, Struct, Model])
def test_every_type_of_field_sorts_and_sums_as_in_python(memory_path, kind):
    rng = random.Random(FIRST_SEED)
    paths = ["level", "price", "at", "weight", "color", "address.city", "address.floor"]
    with nokv.open(memory_path) as db:
        items = db.declare("items", key="code", value=kind, indexes={path: path for path in paths})
        records = {each.code: each for each in (some_item(rng, kind, number) for number in range(200))}
        items.put_many(records)
        for path in paths:
            values = {code: field_of(record, path) for code, record in records.items()}
            order = sorted(records, key=lambda code: (in_order(values[code]), code))
            assert list(items.index(path).scan(fields=path)) == [(code, values[code]) for code in order], path
            some = values[order[100]]
            assert items.index(path).count(prefix=(some,)) == list(values.values()).count(some), path

            groups = sorted(set(values.values()), key=in_order)
            for source in (items, items.index(path)):
                found = source.summary("price", by=path)
                assert list(found) == groups, path
                for group, summary in found.items():
                    prices = [records[code].price for code in records if values[code] == group]
                    assert (summary.count, summary.sum, summary.min) == (len(prices), sum(prices), min(prices))
        weights = [record.weight for record in records.values()]
        assert items.summary("weight").mean == pytest.approx(statistics.fmean(weights), abs=1e-15)
        assert dict(items.scan(fields=("address", "tags"))) == {c: (r.address, r.tags) for c, r in records.items()}


class Named(NamedTuple):
    color: Color | None
    price: Decimal


@pytest.mark.parametrize(
    ("kind", "keys"),
    [
        ((Color, int), [(Color.BLUE, 2), (Color.RED, -1), (Color.RED, 1)]),
        (Level, [Level.LOW, Level.HIGH]),
        (Code, ["", "a", "b"]),
        (int | None, [None, -(2**70), 0]),
        ((date | None, UUID | None), [(None, None), (None, UUID(int=1)), (date.min, None)]),
        (Decimal, list(map(Decimal, ["-Infinity", "-1e30", "-1.5", "-1.25", "-1", "0", "0.001", "1", "1.01", "10"]))),
        (Named, [Named(None, Decimal(5)), Named(Color.BLUE, Decimal(-1))]),
    ],
)
def test_the_new_parts_of_keys_sort_as_in_python(memory_path, kind, keys):
    with nokv.open(memory_path) as db:
        view = db.typed(key=kind, value=int)
        view.put_many([(key, 1) for key in reversed(keys)])
        assert [(key, type(key)) for key in view] == [(key, type(key)) for key in keys]
        with pytest.raises(nokv.UsageError):
            view[(object(),) * 2] = 1


@pytest.mark.parametrize("spelling", [b"nan", b"NaN", b"Infinity", b"1.", b"01", b"True", b'"1 "'])
def test_a_value_that_the_class_could_not_read_is_refused(memory_path, spelling):
    with nokv.open(memory_path) as db:
        for kind in (float, bool | None):
            with pytest.raises(nokv.UsageError, match="does not fit"):
                db.declare(str(kind), key=str, value=kind).raw.put(b"a", spelling)


def test_one_value_gets_one_entry_however_it_is_spelled(memory_path):
    record = {"code": "a", "level": 300, "price": "4.50", "at": "2026-01-01T01:00:00+01:00", "weight": 1}
    with nokv.open(memory_path) as db:
        index = nokv.Index("level", "price", "at", "weight", unique=True)
        items = db.declare("items", key="code", value=Plain, indexes={"all": index})
        items.raw.put(b"a", json.dumps(record).encode())
        same = {"code": "b", "level": "300", "price": 4.5, "at": "2026-01-01T00:00:00Z", "weight": "1.0"}
        with pytest.raises(nokv.Duplicate):
            items.raw.put(b"b", json.dumps(same).encode())

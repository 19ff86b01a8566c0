"""A write skips its read-back only where the result is certain, and then stores the same bytes as with it."""

import enum
import io
import math
import random
import re
import subprocess
import sys
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from typing import Annotated, Any
from uuid import UUID

import msgspec
import numpy
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

import nokv
from nokv.api.arrays import decode_array, encode_array
from nokv.api.records import record_codec
from nokv.api.shapes import msgspec_shape, pydantic_shape


class Colour(enum.Enum):
    RED = "red"
    NONE = "Null"


SCALARS = {
    str: ["", "null", "NULL", "1", "nan", "é\0\U0001f600", "m\udce8re", "\U0001f600\ud800"],
    int: [0, -(2**63), 2**63 - 1, 2**64],
    float: [0.0, -0.0, 0.1, 1e22, 5e-324, 1.7976931348623157e308, math.inf],
    bool: [False, True],
    bytes: [b"", b"\x9e\xe9\x65", b"\xff"],  # The second is "null" in base64.
    date: [date.min, date.max],
    datetime: [datetime.min, datetime.max.replace(tzinfo=UTC), datetime(2026, 1, 1, tzinfo=timezone(timedelta(0, 1)))],
    UUID: [UUID(int=0), UUID(int=2**128 - 1)],
    Colour: list(Colour),
}
MISFITS = [None, (), [], {1: 2}, *(values[-1] for values in SCALARS.values())]
CLASSES = {
    "dataclass": lambda fields: make_dataclass("Record", fields),
    "frozen": lambda fields: make_dataclass("Record", fields, frozen=True, slots=True),
    "struct": lambda fields: msgspec.defstruct("Record", fields, rename="upper"),
    "model": lambda fields: pydantic.create_model("Record", **{name: (kind, ...) for name, kind in fields}),
}


def random_type(rng, style, depth):
    """Return an annotation, and a function that draws values which mostly fit it."""
    form = rng.choice(["scalar", "optional", "list", "tuple", "dict", "record"] if depth else ["scalar"])
    if form == "scalar":
        kind = rng.choice(list(SCALARS))
        return kind, lambda: rng.choice(MISFITS if rng.random() < 0.05 else SCALARS[kind])
    if form == "record":
        return random_record(rng, style, depth)
    inner, draw = random_type(rng, style, depth - 1)
    return {
        "optional": (inner | None, lambda: rng.choice([None, draw()])),
        "list": (list[inner], lambda: [draw() for _ in range(rng.randrange(3))]),
        "tuple": (tuple[inner, ...], lambda: tuple(draw() for _ in range(rng.randrange(3)))),
        "dict": (dict[str, inner], lambda: {rng.choice(["a", "1", "null", 1, "m\udce8re"]): draw()}),
    }[form]


def random_record(rng, style, depth):
    fields = {name: random_type(rng, style, depth - 1) for name in "abc"[: rng.randint(1, 3)]}
    kind = CLASSES[style]([(name, annotation) for name, (annotation, _) in fields.items()])
    make = getattr(kind, "model_construct", kind)
    return kind, lambda: make(**{name: draw() for name, (_, draw) in fields.items()})


def shape_of(kind):
    return pydantic_shape(kind) if hasattr(kind, "model_fields") else msgspec_shape(msgspec.inspect.type_info(kind))


def assert_comes_back(kind, value):
    (encode, decode), (checked_encode, _) = record_codec(kind), record_codec(kind, exact=True)
    assert encode(value) == checked_encode(value)
    found = repr(decode(encode(value)))
    assert re.sub(r"TzInfo\((0|UTC)\)", "datetime.timezone.utc", found) == repr(value)  # pydantic has its own UTC


@pytest.mark.sample(1)
@pytest.mark.parametrize("style", CLASSES)
def test_a_value_that_fits_its_shape_comes_back(style):
    rng, fitting = random.Random(style), 0
    for _ in range(80):
        kind, draw = random_record(rng, style, depth=3)
        shape = shape_of(kind)
        for value in (draw() for _ in range(15)):
            if shape is not None and shape.fits(value):
                fitting += 1
                assert_comes_back(kind, value)
    assert fitting > 100


@pytest.mark.parametrize("style", ["dataclass", "model"])
@pytest.mark.parametrize("minutes", [0, 1, 330, -1439])
@pytest.mark.parametrize("time", [datetime.min, datetime(2026, 1, 1), datetime.max])
def test_a_record_that_was_read_needs_no_check_to_be_written_again(style, minutes, time):
    kind = CLASSES[style]([("at", datetime | None)])
    (encode, decode), (checked_encode, _) = record_codec(kind), record_codec(kind, exact=True)
    record = decode(encode(kind(at=time.replace(tzinfo=timezone(timedelta(minutes=minutes))))))
    assert shape_of(kind).fits(record)
    assert encode(record) == checked_encode(record)
    assert repr(decode(encode(record))) == repr(record)


@pytest.mark.parametrize("style", ["dataclass", "model"])
def test_no_optional_value_is_taken_for_none(style):
    for scalar, values in SCALARS.items():
        kind = CLASSES[style]([("a", scalar | None)])
        shape = shape_of(kind)
        for value in (getattr(kind, "model_construct", kind)(a=each) for each in values):
            if shape is not None and shape.fits(value):
                assert_comes_back(kind, value)


ANY_TEXT = st.text(st.characters(exclude_categories=()) | st.sampled_from("\ud800\udce8nul"), max_size=5)
ZONES = st.sampled_from([None, UTC, timezone(timedelta(0), "other"), timezone(timedelta(hours=1, microseconds=1))])
ANY_SCALAR = {
    str: ANY_TEXT,
    int: st.integers(-(2**65), 2**65),
    float: st.floats(),
    bytes: st.binary(max_size=5),
    date: st.dates(),
    datetime: st.datetimes(timezones=ZONES),
    UUID: st.uuids(),
}


@pytest.mark.sample(1)
@pytest.mark.parametrize("style", ["dataclass", "model"])
@given(data=st.data())
def test_each_shortcut_agrees_with_the_read_back(style, data):
    scalar = data.draw(st.sampled_from([each for each in ANY_SCALAR if style != "model" or each is not bytes]))
    values = ANY_SCALAR[scalar]
    fields = {
        "plain": (scalar, values),
        "items": (list[scalar], st.lists(values, max_size=2)),
        "named": (dict[str, scalar], st.dictionaries(ANY_TEXT, values, max_size=2)),
    }
    name, (annotation, strategy) = data.draw(st.sampled_from(list(fields.items())))
    kind = CLASSES[style]([(name, annotation)])
    value = getattr(kind, "model_construct", kind)(**{name: data.draw(strategy)})
    if shape_of(kind).fits(value):
        (encode, decode), (checked_encode, _) = record_codec(kind), record_codec(kind, exact=True)
        assert encode(value) == checked_encode(value) and decode(encode(value)) == value


@pytest.mark.parametrize("style", ["dataclass", "model"])
@pytest.mark.parametrize("annotation", [datetime, datetime | None])
def test_only_a_unix_time_is_read_from_a_number(tmp_path, style, annotation):
    with nokv.open(tmp_path) as db:
        view = db.typed(key=bytes, value=CLASSES[style]([("day", annotation)]))
        for cell in (b'"20260314"', b"20260314", b'"2026"', b'"46095.5"', b'"202603141200"', b'"20260314120000"'):
            db[b"k"] = b'{"day": %b}' % cell
            with pytest.raises(nokv.SchemaMismatch, match="day"):
                view[b"k"]
        for cell, seconds in ((b'"1773446400"', 1773446400), (b"200000000", 200000000), (b"0", 0), (b"-5", -5)):
            db[b"k"] = b'{"day": %b}' % cell
            assert view[b"k"].day == datetime.fromtimestamp(seconds, UTC)
        db[b"k"] = b'{"day": "1970-08-23T00:00:00Z"}'
        assert view[b"k"].day == datetime(1970, 8, 23, tzinfo=UTC)


type Moment = datetime


@pytest.mark.parametrize("style", ["dataclass", "model"])
def test_a_compact_date_is_refused_behind_an_alias_a_union_or_another_record(tmp_path, style):
    inner = CLASSES[style]([("day", Moment)])
    outer = CLASSES[style]([("order", inner | None)])
    cases = [(inner, b'{"day": %b}'), (outer, b'{"order": {"day": %b}}')]
    if style == "dataclass":
        cases.append((inner | None, b'{"day": %b}'))
    else:
        renamed = pydantic.Field(validation_alias=pydantic.AliasChoices("day", "when"))
        cases.append((pydantic.create_model("Renamed", at=(datetime, renamed)), b'{"day": %b}'))
    with nokv.open(tmp_path) as db:
        for kind, form in cases:
            view = db.typed(key=bytes, value=kind)
            db[b"k"] = form % b'"20260314"'
            with pytest.raises(nokv.SchemaMismatch, match="day"):
                view[b"k"]
            db[b"k"] = form % b'"1970-08-23T00:00:00Z"'
            assert "1970, 8, 23" in repr(view[b"k"])
        db[b"k"] = b'{"order": null}'
        assert db.typed(key=bytes, value=outer)[b"k"].order is None


def test_a_time_as_text_is_read_beside_a_number_that_equals_it(tmp_path):
    with nokv.open(tmp_path) as db:
        db[b"k"] = b'{"until": "9999-12-31T23:59:59Z", "seconds": 253402300799}'
        assert db.typed(key=bytes, value=CLASSES["dataclass"]([("until", datetime)]))[b"k"].until.year == 9999


def test_a_validator_may_parse_a_compact_date(tmp_path):
    def parse(cell):
        return datetime.strptime(cell, "%Y%m%d").replace(tzinfo=UTC)

    class Person(pydantic.BaseModel):
        born: Annotated[datetime, pydantic.BeforeValidator(parse)]

    with nokv.open(tmp_path) as db:
        db[b"k"] = b'{"born": "19650314"}'
        assert db.typed(key=bytes, value=Person)[b"k"].born == datetime(1965, 3, 14, tzinfo=UTC)


def test_a_model_that_writes_unix_times_reads_all_of_them(tmp_path):
    class Person(pydantic.BaseModel):
        born: Annotated[datetime, pydantic.PlainSerializer(datetime.timestamp)]

    with nokv.open(tmp_path) as db:
        people = db.typed(key=str, value=Person)
        people["ada"] = Person(born=datetime(1970, 8, 23, tzinfo=UTC))
        assert people["ada"].born == datetime(1970, 8, 23, tzinfo=UTC)


FROZEN_CLOCK = """
import datetime, sys
import nokv

real = datetime.datetime
with nokv.open(sys.argv[1]) as db:
    for kind in (type("Frozen", (real,), {}), real):
        datetime.datetime = kind
        view = db.typed(key=(str, datetime.datetime), value=int)
        view["boiler", datetime.datetime(2026, 5, 1)] = 1
        assert list(view) == [("boiler", real(2026, 5, 1))]
"""


def test_datetime_keys_work_while_and_after_the_class_is_replaced(tmp_path):
    subprocess.run([sys.executable, "-c", FROZEN_CLOCK, tmp_path], check=True)


@dataclass
class Doubling:
    number: int

    def __post_init__(self):
        self.number *= 2


@dataclass
class Nested:
    items: list[Doubling] | None


@dataclass
class Tree:
    children: list = field(default_factory=list)


Tree.__annotations__["children"] = list[Tree]


class Counting:
    def __get__(self, instance, owner):
        return 0 if instance is None else instance.count

    def __set__(self, instance, value):
        instance.count = value + 1


@dataclass
class Described:
    number: int = Counting()


class Validated(pydantic.BaseModel):
    number: Annotated[int, pydantic.AfterValidator(lambda number: number + 1)]


class Lowered(pydantic.BaseModel, str_to_lower=True):
    text: str


class Bounded(pydantic.BaseModel):
    number: int = pydantic.Field(ge=0)


class Aliased(pydantic.BaseModel):
    number: int = pydantic.Field(serialization_alias="n")


class Initialized(pydantic.BaseModel):
    number: int

    def model_post_init(self, context):
        self.number += 1


class Open(pydantic.BaseModel, extra="allow"):
    number: int


class Enclosing(pydantic.BaseModel):
    inner: Lowered | None = None


@pytest.mark.parametrize(
    "kind",
    [
        *(Doubling, Nested, Tree, Described, Validated, Lowered, Bounded, Aliased, Initialized, Open, Enclosing),
        *(Any, int | str, dict[int, str], Annotated[int, msgspec.Meta(ge=0)], enum.IntFlag("Bits", "A B")),
        make_dataclass("Hidden", [("_number", int)]),
        make_dataclass("Listed", [("number", int)], bases=(list,)),
    ],
)
def test_a_type_that_may_change_or_refuse_a_value_has_no_shape(kind):
    assert shape_of(kind) is None


@pytest.mark.parametrize("style", CLASSES)
def test_a_record_of_a_changed_class_is_not_called_damage(memory_path, style):
    old, new = CLASSES[style]([("summary", str)]), CLASSES[style]([("description", str)])
    with nokv.open(memory_path) as db:
        db.typed(key=str, value=old)["a"] = old(summary="text")
        with pytest.raises(nokv.SchemaMismatch, match=r"(?si)may have changed.*description.*key 'a'") as caught:
            db.typed(key=str, value=new)["a"]
    assert "delete" not in caught.value.hint


@pytest.mark.parametrize("dtype", ["?", "u1", ">i2", "<f4", "c16", "U2", "M8[s]"])
def test_an_array_is_stored_as_numpy_stores_it(dtype):
    for shape in [(), (0,), (5,), (2, 0, 3), (3, 4)]:
        numbers = numpy.arange(math.prod(shape)).astype(dtype).reshape(shape)
        for array in (numbers, numbers.T, numbers[..., ::2] if shape else numbers):
            file = io.BytesIO()
            numpy.save(file, array)
            assert encode_array(array) == file.getvalue()
            found = decode_array(file.getvalue())
            assert (found.dtype, found.flags.writeable) == (array.dtype, True) and numpy.array_equal(found, array)
            with pytest.raises(ValueError):
                decode_array(file.getvalue()[:-1])


@pytest.mark.parametrize("seed", range(3))
def test_the_compiled_parser_reads_a_float_as_msgspec_does(seed):
    rng, (_, decode) = random.Random(seed), record_codec(float)
    texts = ["", "-", ".", "1.", ".5", "-.5", "01.5", "-00.5", "1.2.3", "-0.0", "+1.5", " 1.5", "1.5e3", "1.5\0"]
    texts += ["".join(rng.choices("0123456789.-", k=rng.randrange(20))) for _ in range(2000)]
    texts += [f"{rng.uniform(-1, 1) * 10 ** rng.randrange(17):.{rng.randrange(17)}f}" for _ in range(2000)]
    for text in texts:
        try:
            expected = msgspec.json.decode(text, type=float)
        except msgspec.DecodeError:
            with pytest.raises(ValueError):
                decode(text.encode())
        else:
            assert decode(text.encode()).hex() == expected.hex(), text

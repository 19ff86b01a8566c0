"""The ordered encoding of composite keys: its bytes, its order, its prefixes, and damaged input."""

import contextlib
import math
import random
from datetime import UTC, date, datetime, timedelta, timezone
from uuid import UUID
from zoneinfo import ZoneInfo

import numpy
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import nokv
from nokv._ext.typed.parts import Parts, leading_parts
from tests.model import key_parts as model

ZONES = st.sampled_from([UTC, timezone(timedelta(hours=-11)), timezone(timedelta(hours=5, minutes=45))])
VALUES = [
    (str, st.text("\0\1\2aé\U0001f600", max_size=3)),
    (bytes, st.lists(st.sampled_from([0, 1, 2, 255]), max_size=3).map(bytes)),
    (int, st.integers() | st.sampled_from([-257, -256, -255, -1, 0, 255, 256])),
    (bool, st.booleans()),
    (float, st.floats(allow_nan=False)),
    (date, st.dates()),
    (datetime, st.datetimes()),
    (datetime, st.datetimes(datetime(2, 1, 1), datetime(9998, 1, 1), timezones=ZONES)),
    (UUID, st.uuids()),
]


@st.composite
def keys(draw):
    chosen = draw(st.lists(st.sampled_from(VALUES), min_size=1, max_size=3))
    found = draw(st.lists(st.tuples(*(values for _, values in chosen)), min_size=2, max_size=5))
    return Parts([kind for kind, _ in chosen]), [*found, found[0][:1] + found[1][1:]]


@pytest.mark.long(ci=True)
@settings(max_examples=200)
@given(keys())
def test_bytes_sort_as_tuples_and_leading_parts_are_prefixes(drawn):
    parts, found = drawn
    for key in found:
        data = parts.encode(key)
        assert parts.decode(data) == key
        for other in found:
            assert (data < parts.encode(other), data == parts.encode(other)) == (key < other, key == other)
            for n in range(len(key) + 1):
                assert data.startswith(parts.encode_leading(other[:n])) == (key[:n] == other[:n])


@pytest.mark.long(ci=True)
@settings(max_examples=200)
@given(keys(), st.integers(0, 40), st.binary(max_size=2))
def test_damaged_bytes_are_refused_or_are_exactly_another_key(drawn, at, noise):
    parts, (key, *_) = drawn
    data = parts.encode(key)
    at %= len(data)
    for damaged in (data[:at], data + noise, data[:at] + noise + data[at + 1 :], data[:at] + noise + data[at:]):
        found = None
        with contextlib.suppress(ValueError):
            found = parts.decode(damaged)
        assert found is None or parts.encode(found) == damaged


@pytest.mark.parametrize(
    ("part", "data"),
    [
        ("a\0\1", b"sa\1\1\1\2\0"),
        (b"\xff", b"b\xff\0"),
        (0, b"i\x80"),
        (256, b"i\x82\1\0"),
        (-1, b"i\x7f\xfe"),
        (True, b"?\1"),
        (1.0, b"f\xbf\xf0\0\0\0\0\0\0"),
        (-1.0, b"f\x40\x0f\xff\xff\xff\xff\xff\xff"),
        (date(1, 1, 2), b"d\x81\2"),
        (datetime(1970, 1, 1, 0, 0, 0, 5), b"n\x81\5"),
        (datetime(1970, 1, 1, 1, tzinfo=timezone(timedelta(hours=1))), b"t\x80"),
        (UUID(int=1), b"u" + bytes(15) + b"\1"),
    ],
)
def test_the_stored_bytes_never_change(part, data):
    assert Parts([type(part)]).encode((part,)) == data


@pytest.mark.parametrize(
    ("kind", "part"),
    [
        (str, b"a"),
        (bytes, 3),
        (int, 1.0),
        (int, 1 << 1016),
        (bool, 2),
        (float, math.nan),
        (float, "1"),
        (float, 2**53 + 1),
        (date, datetime(2026, 1, 1)),
        (datetime, date(2026, 1, 1)),
        (datetime, datetime.min.replace(tzinfo=timezone(timedelta(hours=1)))),
        (UUID, str(UUID(int=1))),
    ],
    ids=lambda item: repr(item)[:20],
)
def test_a_part_that_would_not_come_back_is_refused(kind, part):
    with pytest.raises((TypeError, ValueError, OverflowError)):
        Parts([kind]).encode((part,))


class Text(str):
    pass


class Moment(datetime):
    pass


def random_part(rng, kind):
    """Return a value of a kind, often one at an edge of its encoding."""
    if kind in (str, bytes):
        text = "".join(rng.choices("\0\1\2aé\U0001f600", k=rng.choice([0, 1, 3, 127, 300, 700])))
        return rng.choice([text, Text(text)]) if kind is str else rng.choice([bytes, bytearray])(text.encode())
    if kind is int:
        bits = rng.choice([0, 8, 56, 63, 64, 72, 1016, rng.randrange(70)])
        return rng.choice([-1, 1]) * (1 << bits) + rng.randint(-2, 2)
    if kind is float:
        ordinary = rng.uniform(-1, 1) * 10.0 ** rng.randint(-300, 300)
        return rng.choice([0.0, -0.0, math.inf, -math.inf, 5e-324, 3, ordinary])
    if kind is bool:
        return rng.choice([False, True, 0, 1.0])
    if kind is UUID:
        return UUID(int=rng.getrandbits(rng.choice([1, 128])))
    day = date.fromordinal(rng.choice([1, 719163, date.max.toordinal(), rng.randint(1, date.max.toordinal())]))
    if kind is date:
        return day
    zone = rng.choice([None, UTC, ZoneInfo("Europe/Berlin"), timezone(timedelta(hours=-11, microseconds=1))])
    since = timedelta(microseconds=rng.choice([0, 86_399_999_999, rng.randrange(86_400_000_000)]))
    moment = rng.choice([datetime, datetime, Moment])(day.year, day.month, day.day, tzinfo=zone) + since
    return moment.replace(fold=rng.randrange(2))


def outcome(function, argument):
    try:
        return repr(function(argument))
    except TypeError, ValueError, OverflowError:
        return "refused"


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(2))
def test_the_compiled_codec_equals_its_model(seed):
    rng, kinds = random.Random(seed), [str, bytes, int, float, bool, date, datetime, UUID]
    oddities = [None, "\ud800", math.nan, 2**53 + 1, numpy.uint8(200), numpy.float32(0.1), numpy.bool_(True), (1,)]
    for _ in range(1500):
        chosen = rng.choices(kinds, k=rng.randint(1, 4))
        ours, theirs = Parts(chosen), model.Parts(chosen)
        key = [random_part(rng, kind) for kind in chosen]
        if rng.random() < 0.2:
            key[rng.randrange(len(key))] = rng.choice([*oddities, random_part(rng, rng.choice(kinds))])
        leading = key[: rng.randint(0, len(key))]
        assert outcome(ours.encode_leading, leading) == outcome(theirs.encode_leading, leading), (chosen, leading)
        assert outcome(ours.encode, key) == outcome(theirs.encode, key), (chosen, key)
        if outcome(ours.encode, key) != "refused":
            data = ours.encode(key)
            assert repr(ours.decode(data)) == repr(theirs.decode(data)), (chosen, key)
            at = rng.randrange(len(data))
            damaged = data[:at] + rng.randbytes(rng.randrange(2)) + data[at + rng.randrange(2) :]
            assert outcome(ours.decode, damaged) == outcome(theirs.decode, damaged), (chosen, damaged)
            assert leading_parts(damaged) == model.leading_parts(damaged), damaged


def test_the_first_and_last_day_of_every_year_and_of_its_february():
    days, moments = Parts([date]), Parts([datetime])
    for year in range(1, 10_000):
        for day in (date(year, 1, 1), date(year, 3, 1) - timedelta(1), date(year, 3, 1), date(year, 12, 31)):
            moment = datetime(day.year, day.month, day.day, 23, 59, 59)
            assert days.decode_single(days.encode_single(day)) == day
            assert moments.decode_single(moments.encode_single(moment)) == moment


def test_an_annotation_of_a_tuple_is_the_same_key(memory_path):
    with nokv.open(memory_path) as db:
        db.typed(key=tuple[str, int], value=str)["ada", 9] = "ink"
        assert dict(db.typed(key=(str, int), value=str)) == {("ada", 9): "ink"}
        for kind in (tuple[str, ...], tuple[()], tuple[str, list]):
            with pytest.raises(nokv.UsageError, match="not a codec of keys"):
                db.typed(key=kind, value=str)


def test_a_prefix_can_end_with_the_beginning_of_a_text(memory_path):
    names = ["", "py", "py\0", "py\1x", "python3", "python3-", "python3-yaml", "python3.", "é"]
    at = datetime(2026, 1, 1, tzinfo=UTC)
    with nokv.open(memory_path, families=["names"]) as db:
        view, plain = db.typed(key=(str, str, datetime), value=str), db.family("names").typed(key=str, value=str)
        view.put_many(((section, name, at), "") for section in ("python", "python3") for name in names)
        plain.put_many((name, "") for name in names)
        for beginning in names:
            wanted, prefix = [name for name in names if name.startswith(beginning)], nokv.StartsWith(beginning)
            assert [name for _, name, _ in view.scan(prefix=("python", prefix), values=False)] == wanted
            assert list(plain.scan(prefix=prefix, values=False)) == wanted
        assert view.count(prefix=nokv.StartsWith("pyth")) == 2 * len(names)
        for misplaced in ((prefix, "py"), ("python", "py", prefix), nokv.StartsWith(b"py")):
            with pytest.raises(nokv.UsageError):
                view.count(prefix=misplaced)
        with pytest.raises(nokv.UsageError, match="StartsWith"):
            view["python", prefix, at] = ""

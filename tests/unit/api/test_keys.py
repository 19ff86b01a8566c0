"""The ordered encoding of composite keys: its bytes, its order, its prefixes, and damaged input."""

import contextlib
import math
from datetime import UTC, date, datetime, timedelta, timezone
from uuid import UUID

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nokv.api.keys import Parts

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

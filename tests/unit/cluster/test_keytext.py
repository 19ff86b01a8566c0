"""The notation of typed keys: whatever is printed is harmless, and parses to the same bytes."""

from datetime import UTC, date, datetime
from uuid import UUID

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import nokv
from nokv.api.codecs import key_codec
from nokv.api.literal import parse_literal
from nokv.cluster.keyspace import PLAIN, RESERVED, family_prefix
from nokv.cluster.keytext import CACHE_MARK, REDIS_MARK, format_key, format_raw_key, next_prefix, parse_typed
from nokv.errors import UsageError

NUMBER = UUID("6f1c1f0e-3a52-4b0e-9d55-0c2f6f0a7a11")


def encoded(*parts):
    return key_codec(tuple(map(type, parts))).encode(parts)


@pytest.mark.parametrize(
    ("key", "text"),
    [
        (encoded("ada", 450), '("ada", 450)'),
        (encoded("ada"), '("ada",)'),
        (encoded(NUMBER), f'UUID("{NUMBER}")'),
        (encoded(b"\0", True, -1e30, date(2026, 3, 1)), '(b"\\x00", True, -1e+30, date("2026-03-01"))'),
        (encoded(datetime(2026, 3, 1, tzinfo=UTC)), 'datetime("2026-03-01T00:00:00+00:00")'),
        (encoded("é\x1b\x9b"), '("é\\x1b\\xc2\\x9b",)'),
        (key_codec(int).encode(-7), "int(-7)"),
        (b"\xffRd\0\0\0\1kcart", 'redis(1, "cart")'),
        (b"\xffR!", 'redis("!")'),
        (b"user:000000000001", "user:000000000001"),  # These are the tag and the length of a UUID.
        (b"feature:1", "feature:1"),
        (b"(1,2)", '"(1,2)"'),
    ],
)
def test_keys_are_shown_as_values(key, text):
    assert format_key(key) == text
    assert (parse_typed(text) or parse_literal(text)) == key


TEXT = st.text("a\"'\\,() \0\1\n\x9bé\u202e")
PARTS = st.one_of(TEXT, st.binary(), st.integers(), st.floats(allow_nan=False), st.uuids(), st.datetimes())
HEADS = st.sampled_from([b"", b"s", b"i", b"d\x88", b"t", b"\x80", CACHE_MARK + b"n/es", REDIS_MARK])


@pytest.mark.long(ci=True)
@settings(max_examples=150)
@given(st.lists(PARTS, min_size=1, max_size=3), HEADS, st.binary(max_size=9))
def test_every_key_comes_back(parts, head, rest):
    for key in (encoded(*parts), encoded(*parts) + rest, head + rest):
        text = format_key(key)
        assert text.isprintable()
        assert (parse_typed(text) or parse_literal(text)) == key


def test_other_spellings_and_mistakes():
    assert parse_typed(repr(("ada", NUMBER))) == parse_typed(f'( "ada",{NUMBER} )') == encoded("ada", NUMBER)
    for text in ("(draft)", "()", "(1,2)x", '(__import__("os"),)', str(NUMBER), "(" * 100_000):
        assert parse_typed(text) is None
    for text in ('date("2026-13-01")', 'UUID("x")', "int(1, 2)", f"({'9' * 5000},)", 'redis(-1, "")', '("\\xff",)'):
        with pytest.raises(UsageError):
            parse_typed(text)


def test_the_rows_of_a_cache_are_named(tmp_path):
    with nokv.open(tmp_path) as db:
        db.put(b"other", b"data")
    with nokv.Cache(tmp_path, namespace="web") as cache:
        cache["page"] = 1
    with nokv.open(tmp_path, read_only=True) as db:
        assert 'cache("web", "page")' in [format_key(key) for key in db.family("nokv.cache")]


def test_a_raw_key_names_its_family():
    assert format_raw_key(family_prefix(16) + encoded("a", 1), {16: "x\x1b"}) == 'x\\x1b: ("a", 1)'
    assert format_raw_key(family_prefix(256)[:-1], {}) == 'family 256: ""'
    assert parse_literal(format_raw_key(PLAIN.wrap(RESERVED), {})) == RESERVED


@pytest.mark.parametrize(
    ("key", "known", "prefix"),
    [
        (b"page_view:7:x", 0, b"page_view:"),
        (b"/registry/pods/x", 0, b"/registry/"),
        (b"/registry/pods/x", 10, b"/registry/pods/"),
        (b"img-7.jpg", 0, b"img-"),
        (b"user0007", 0, b"user"),
        (encoded("a:b", 1), 0, encoded("a:b")),
        (b"\xffRd\0\0\0\0kcart:1", 2, b"\xffRd\0\0\0\0kcart:"),
    ],
)
def test_natural_prefixes(key, known, prefix):
    assert next_prefix(key, known) == prefix

from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nokv.api.literal import format_literal
from nokv.cli.argument_bytes import Notation, parse_bytes
from nokv.cli.notation import key_word
from nokv.cli.target import coordinators_of
from nokv.errors import UsageError


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("user:1", b"user:1"),
        ("", b""),
        ("é", "é".encode()),
        ("hex:00ff", b"\x00\xff"),
        ("b64:AP8=", b"\x00\xff"),
        ("text:42", b"text:42"),
        ('b"\\x00\\xff"', b"\x00\xff"),
        ('"two words"', b"two words"),
        ("@", b"@"),
        ("-", b"-"),
    ],
)
def test_grammar(text: str, value: bytes) -> None:
    assert parse_bytes(text, "key", Notation.ENCODED) == value


@pytest.mark.parametrize("text", ["0x1", "hex:zz", "b64:*", '"open'])
def test_a_malformed_value_is_refused(text: str) -> None:
    with pytest.raises(UsageError):
        parse_bytes(text, "value", Notation.ENCODED)


WORDS = st.lists(st.sampled_from([*'b"@-:() \\1', "hex:", "b64:", "text:", "typed:", "0x"]), max_size=5).map("".join)


@given(st.text() | WORDS)
def test_a_word_is_its_text_or_is_refused(text: str) -> None:
    assert parse_bytes(text, "key", Notation.TEXT) == text.encode()
    try:
        assert parse_bytes(text, "key", Notation.UNSTATED) == text.encode()
    except UsageError as error:
        assert "--text" in error.hint and "--decode" in error.hint


@given(st.binary() | WORDS.map(str.encode))
def test_a_listed_key_names_that_key_or_is_refused(key: bytes) -> None:
    listed = format_literal(key)
    assert key_word(listed, None).plain == key
    with suppress(UsageError):
        assert parse_bytes(listed, "key", Notation.UNSTATED) == key


@given(st.binary())
def test_what_a_table_shows_has_no_control_character_and_reads_back(value: bytes) -> None:
    shown = format_literal(value)
    assert shown.isprintable()
    assert parse_bytes(shown, "key", Notation.ENCODED) == value


def test_coordinators(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NOKV_COORDINATOR", "a:1, b:2")
    assert coordinators_of(()) == ["a:1", "b:2"]
    assert coordinators_of(("c:3",)) == ["c:3"]
    monkeypatch.delenv("NOKV_COORDINATOR")
    assert coordinators_of(()) == []

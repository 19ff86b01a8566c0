"""Both decoders of packed values, beside a model of docs/internals/formats/sst.md."""

import random
from collections.abc import Iterator

import pytest

from nokv._ext.base.symbols import decode
from tests.support.knobs import knobs
from tests.support.knobs.table import NEVER

SYMBOLS = [random.Random(number).randbytes(4 + number % 12) for number in range(300)]
KINDS = ("symbol", "literals", "many literals", "copy", "near copy", "longer copy", "long copy")


@pytest.fixture(autouse=True, params=[0, NEVER], ids=["wide", "narrow"])
def decoder(request: pytest.FixtureRequest) -> Iterator[None]:
    """Run each test with both decoders. A processor without AVX-512 runs the narrow one twice."""
    with knobs({"_ext.base.symbols.WIDE_MIN": request.param}):
        yield


def model(symbols: list[bytes], tokens: bytes) -> bytes | None:
    out, at = bytearray(), 0
    while at < len(tokens):
        first = tokens[at]
        size = 2 if first < 0x40 else first - 0x3E if first < 0xC0 else 3 if first < 0xFF else 5
        token, at = tokens[at : at + size], at + size
        if len(token) < size:
            return None
        if first < 0x40:
            if int.from_bytes(token) >= len(symbols):
                return None
            out += symbols[int.from_bytes(token)]
        elif first < 0xC0:
            out += token[1:]
        else:
            distance = int.from_bytes(token[1:3], "little")
            length = int.from_bytes(token[3:], "little") if first == 0xFF else first - 0xC0 + 5
            if not 0 < distance <= len(out):
                return None
            out += (out[-distance:] * (length // distance + 1))[:length]
    return bytes(out)


def literals(data: bytes) -> bytes:
    return bytes([0x3F + len(data)]) + data


def copy(distance: int, length: int) -> bytes:
    if 5 <= length <= 67:
        return bytes([0xC0 + length - 5]) + distance.to_bytes(2, "little")
    return b"\xff" + distance.to_bytes(2, "little") + length.to_bytes(2, "little")


def draw(rng: random.Random, count: int) -> bytes:
    """Return valid tokens. Each call prefers other kinds, so that windows and batches end at every kind."""
    tokens, made = [literals(b"x")], 1
    for kind in rng.choices(KINDS, [rng.random() ** 4 for _ in KINDS], k=count):
        if kind == "symbol":
            number = rng.randrange(len(SYMBOLS))
            token, length = number.to_bytes(2), len(SYMBOLS[number])
        elif "literals" in kind:
            length = rng.randint(1, 16) if kind == "literals" else rng.randint(17, 128)
            token = literals(rng.randbytes(length))
        else:
            length = rng.randint(*{"longer copy": (17, 67), "long copy": (68, 200)}.get(kind, (5, 16)))
            token = copy(rng.randint(1, min(made, 20 if kind == "near copy" else 65535)), length)
        tokens.append(token)
        made += length
    return b"".join(tokens)


def test_valid_tokens_give_their_bytes_and_no_other_size() -> None:
    rng = random.Random(1)
    for count in [*range(70), *range(250, 300), 600, 1000]:
        tokens = draw(rng, count)
        value = model(SYMBOLS, tokens)
        assert value is not None
        assert decode(SYMBOLS, tokens, len(value)) == value
        for size in (len(value) // 2, len(value) - 1, len(value) + 1):
            assert decode(SYMBOLS, tokens, size) is None


def test_changed_and_cut_tokens_agree_with_the_model() -> None:
    rng = random.Random(2)
    for _ in range(600):
        tokens = bytearray(draw(rng, rng.randrange(60)))
        size = len(model(SYMBOLS, bytes(tokens)) or b"")
        tokens[rng.randrange(len(tokens))] = rng.choice([0, 1, 0x3F, 0x40, 0xC0, 0xFF, rng.randrange(256)])
        changed = bytes(tokens[: len(tokens) - rng.choice([0, 0, 1, 2])])
        value = model(SYMBOLS, changed)
        assert decode(SYMBOLS, changed, size if value is None else len(value)) == value


@pytest.mark.parametrize("before", [1, 30, 31, 32, 300])
def test_a_token_may_reach_the_first_byte_and_the_last_symbol_but_not_further(before: int) -> None:
    start = literals(b"a") * before
    assert decode(SYMBOLS, start + copy(before, 5), before + 5) == b"a" * (before + 5)
    assert decode(SYMBOLS, start + copy(before + 1, 5), before + 5) is None
    assert decode(SYMBOLS, start + copy(0, 5), before + 5) is None

    last = start + (len(SYMBOLS) - 1).to_bytes(2)
    assert decode(SYMBOLS, last, before + len(SYMBOLS[-1])) == b"a" * before + SYMBOLS[-1]
    for size in range(before + 16):
        assert decode(SYMBOLS[:-1], last, size) is None
        assert decode([], last, size) is None
    assert decode([], start + b"\x3f\xff" + literals(b"b"), before + 1) is None

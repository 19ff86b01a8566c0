"""The custom orders of keys that the tests use, and a check of a store that has one."""

import itertools
import os
from collections.abc import Callable
from typing import Any

from hypothesis import strategies as st

from nokv.compat import order

Compare = Callable[[bytes, bytes], int]


def by(form: Callable[[bytes], Any]) -> Compare:
    def compare(a: bytes, b: bytes) -> int:
        x, y = form(a), form(b)
        return int(x > y) - int(x < y)

    return compare


def numeric(key: bytes) -> tuple[int, bytes]:
    digits = key.lstrip(b"0") if key.isdigit() else b""
    return (int(digits or b"0"), b"") if key.isdigit() else (-1, key)


ORDERS: dict[str, Compare] = {
    "reverse": lambda a, b: (a < b) - (a > b),
    "any case": by(bytes.lower),
    "numeric": by(numeric),
    "short first": by(lambda key: (len(key), key)),
}


def check(db: Any, compare: Compare) -> list[tuple[bytes, bytes]]:
    """Check the invariants of the layout (docs/internals/formats/order.md), and return the pairs."""
    family = db._db.family(order.FAMILY)
    entries = [order.decode_entry(key, value) for key, value in family.scan(order.LABELS, order.VALUES)]
    values = {int.from_bytes(key[1:]): value for key, value in family.scan(order.VALUES)}
    assert all(compare(a.key, b.key) < 0 for a, b in itertools.pairwise(entries))
    assert sorted(entry.number for entry in entries) == sorted(values)
    assert list(db._db.scan()) == []
    return [(entry.key, values[entry.number]) for entry in entries]


KEYS = st.binary(max_size=3) | st.sampled_from([b"a", b"A", b"b", b"B", b"7", b"07", b"10", b"9", b"aB", b"Ab"])

IN_MEMORY = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None  # hundreds of directories: no waiting for the disk


def converging(total: int) -> list[int]:
    return [i // 2 if i % 2 == 0 else total - 1 - i // 2 for i in range(total)]

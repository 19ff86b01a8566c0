"""Compares a put with the rows around it, because one row of another shape makes a typed view's scans fail."""

from __future__ import annotations

import re
from functools import cached_property
from typing import Any

from nokv.cli.shapes import BYTES, JSON_SHAPES, TEXT, key_shape, respelled, shared_shape, value_shape
from nokv.cli.words import readable
from nokv.keytext import format_key, is_text, owner_of, typed_text

__all__ = ["Neighbours"]

EACH_SIDE = 3
AGREEING_MIN = 3
"""Minimum number of rows that must share a shape before a put is doubted."""
COMPARED_BYTES_MAX = 64 << 10
"""A larger value is not decoded, and no further neighbour is read after it."""
RESPELLED_BYTES_MAX = 200


class Neighbours:
    """The row of `key` and those beside it, which are read when they are needed, with these `options`.

    `mixed` says that the family usually holds several kinds of rows, under prefixes such as `user:`. The rows before
    `key` are left out unless `backwards` is true.
    """

    def __init__(self, keyspace: Any, key: bytes, *, mixed: bool, backwards: bool, **options: float) -> None:
        self._keyspace = keyspace
        self._key = key
        self._mixed = mixed
        self._backwards = backwards
        self._options = options

    @cached_property
    def keys(self) -> list[bytes]:
        """The stored keys around `key`. If it is stored itself, it is the first."""
        scan, key = self._keyspace.scan, self._key
        found = list(scan(key, limit=EACH_SIDE, values=False, **self._options))
        if key and self._backwards:
            found += scan(None, key, reverse=True, limit=EACH_SIDE, values=False, **self._options)
        return [one for one in found if owner_of(one) is None]

    @cached_property
    def values(self) -> list[bytes]:
        """The values of those `keys` that are of the same kind as `key`, up to the first large one."""
        found = []
        for key in self.keys:
            if self._mixed and _kind_of(key) != _kind_of(self._key):
                continue
            if (value := self._keyspace.get(key, **self._options)) is not None:
                if len(value) > COMPARED_BYTES_MAX:
                    break
                found.append(value)
        return found

    def expects(self, shape: str) -> bool:
        """Return True if the old value has this shape, or if the neighbours do and no old value has another type."""
        shapes = list(map(value_shape, self.values))
        if self._key not in self.keys or not shapes:
            return shared_shape(shapes) == shape
        old, *others = shapes
        return old == shape or (old in (TEXT, BYTES) and len(others) > 1 and set(others) == {shape})

    def doubts(self, value: bytes) -> list[str]:
        """Return a sentence for the key, and one for this value of it, if it lacks the shape of the stored ones."""
        is_new = self._key not in self.keys
        found = [_compare("key", self._key, self.keys) if is_new else None]
        if len(value) <= COMPARED_BYTES_MAX and self.values:
            keeps_shape = not is_new and value_shape(self.values[0]) == value_shape(value)
            found.append(None if keeps_shape else _compare("value", value, self.values))
        return list(filter(None, found))


def _kind_of(key: bytes) -> bytes | str:
    """Return the first part of a text key, such as `user:`, or else the shape of the key."""
    part = re.match(rb".[^:/]*[:/]", key) if is_text(key) else None
    return key_shape(key) if part is None else part[0]


def _compare(what: str, given: bytes, stored: list[bytes]) -> str | None:
    shape_of = key_shape if what == "key" else value_shape
    shapes = list(map(shape_of, stored))
    wanted = shared_shape(shapes)
    if wanted is None or shapes.count(wanted) < AGREEING_MIN or wanted in (BYTES, shape_of(given)):
        return None
    if wanted == TEXT and typed_text(given) is None:
        return None
    if len(given) <= RESPELLED_BYTES_MAX and (word := respelled(given, wanted)):
        advice = f"write {word}"
    else:
        example = stored[shapes.index(wanted)]
        shown = readable(example, 80)[:100] if wanted in JSON_SHAPES.values() else format_key(example, limit=80)
        advice = f"write it like {shown}"
    return f"a {what} here is {wanted}, but this one is {shape_of(given)}; {advice}"

"""Compares a put with the rows around it, because one row of another shape makes a typed view's scans fail.

A shape is the kind of data that a key or value seems to hold, such as text, an int or a JSON object (`shapes.py`). A
typed view is `db.typed`, which decodes every row that it scans.
"""

import re
from functools import cached_property
from typing import Any

from nokv.cli.shapes import BYTES, JSON_SHAPES, TEXT, key_shape, respelled, shared_shape, value_shape
from nokv.cli.words import readable
from nokv.cluster.keytext import format_key, is_text, owner_of, typed_text

EACH_SIDE = 3
"""The number of neighbours that are read before the key, and after it."""
AGREEING_MIN = 3
"""Minimum number of rows that must share a shape before a put is doubted."""
COMPARED_BYTES_MAX = 64 << 10
"""The check of a put decodes no larger value, and reads no further neighbour after one."""
RESPELLED_BYTES_MAX = 200
"""For a longer key or value, the advice shows a stored example instead of a corrected spelling."""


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
        # One more key is asked for, because the first may be `key` itself.
        found = list(scan(key, limit=EACH_SIDE + 1, values=False, **self._options))
        if key not in found:
            del found[EACH_SIDE:]
        if key and self._backwards:
            found += scan(None, key, reverse=True, limit=EACH_SIDE, values=False, **self._options)
        # The rows of the Redis server and of caches have their own formats, and are no model for a put.
        return [other for other in found if owner_of(other) is None]

    def expected_shapes(self) -> list[str]:
        """Return the shapes that decide whether a value such as int(4) is typed. Rows of any size count.

        The old value decides alone, unless it has no type and several neighbours agree on one."""
        old = self._keyspace.get(self._key, **self._options)
        own = [] if old is None else [value_shape(old)]
        if own and own[0] not in (TEXT, BYTES):
            return own
        keys = [key for key in self._related_keys() if key != self._key]
        found = self._keyspace.get_many(keys, **self._options) if keys else []
        others = [value_shape(value) for value in found if value is not None]
        neighbours_agree = len(others) > 1 and len(set(others)) == 1
        return others if not own or neighbours_agree else own

    def doubts(self, value: bytes) -> list[str]:
        """Return a sentence for the key, and one for this value of it, if it lacks the shape of the stored ones."""
        is_new = self._key not in self.keys
        found = [_compare("key", self._key, self.keys) if is_new else None]
        if len(value) <= COMPARED_BYTES_MAX and (values := self._small_values()):
            # If the key is stored, its old value comes first. A value with the same shape is never doubted.
            keeps_shape = not is_new and value_shape(values[0]) == value_shape(value)
            found.append(None if keeps_shape else _compare("value", value, values))
        return list(filter(None, found))

    def _related_keys(self) -> list[bytes]:
        """Return those of `keys` whose values are comparable. In a mixed family, they must be of the same kind."""
        return [key for key in self.keys if not self._mixed or _kind_of(key) == _kind_of(self._key)]

    def _small_values(self) -> list[bytes]:
        """Return the values of the related keys, up to the first large one."""
        found = []
        for key in self._related_keys():
            if (value := self._keyspace.get(key, **self._options)) is not None:
                if len(value) > COMPARED_BYTES_MAX:
                    break
                found.append(value)
        return found


def _kind_of(key: bytes) -> bytes | str:
    """Return the first part of a text key, such as `user:`, or else the shape of the key."""
    # The part ends at the first colon or slash that is not the first character.
    part = re.match(rb".[^:/]*[:/]", key) if is_text(key) else None
    return key_shape(key) if part is None else part[0]


def _compare(what: str, given: bytes, stored: list[bytes]) -> str | None:
    """Return a sentence with advice if a key or a value lacks the shape that the stored ones share."""
    shape_of = key_shape if what == "key" else value_shape
    shapes = list(map(shape_of, stored))
    wanted = shared_shape(shapes)
    # There is no doubt if too few rows agree, if they are only binary data, or if `given` is like them.
    if wanted is None or shapes.count(wanted) < AGREEING_MIN or wanted in (BYTES, shape_of(given)):
        return None
    # Among text, only a typed value is suspicious.
    if wanted == TEXT and typed_text(given) is None:
        return None

    # Suggest a spelling that has the wanted shape, or else show a stored example.
    if len(given) <= RESPELLED_BYTES_MAX and (word := respelled(given, wanted)):
        advice = f"write {word}"
    else:
        example = stored[shapes.index(wanted)]
        shown = readable(example, 80)[:100] if wanted in JSON_SHAPES.values() else format_key(example, limit=80)
        advice = f"write it like {shown}"
    return f"a {what} here is {wanted}, but this one is {shape_of(given)}; {advice}"

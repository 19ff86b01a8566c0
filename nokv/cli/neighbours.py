"""Compares a put with the rows around it, because one row of another shape makes a typed view's scans fail."""

from __future__ import annotations

import re
from functools import cached_property
from typing import Any, NamedTuple

from nokv.cli.host import at_prompt
from nokv.cli.notation import typed_choice
from nokv.cli.output import note
from nokv.cli.shapes import BYTES, JSON_SHAPES, TEXT, key_shape, respelled, shared_shape, value_shape
from nokv.cli.words import readable
from nokv.errors import PreconditionFailed
from nokv.keytext import format_key, is_text, owner_of, typed_text

__all__ = ["Neighbours", "is_checked", "refuse_or_warn"]

EACH_SIDE = 3
CHECKED_FIRST = 200
CHECKED_EVERY = 50
RESPELLED_BYTES_MAX = 200


class Mismatch(NamedTuple):
    problem: str
    advice: str
    override: str  # the option that allows the put at the prompt


def is_checked(number: int) -> bool:
    """Return True if this put of a script is compared with its neighbours. Comparing all would slow a long load."""
    return number < CHECKED_FIRST or number % CHECKED_EVERY == 0


def refuse_or_warn(problem: str, advice: str, override: str = "--no-typed") -> None:
    """Raise PreconditionFailed at the prompt. Elsewhere print a warning, because scripts must keep working."""
    if at_prompt() and not (override == "--typed" and typed_choice()):
        raise PreconditionFailed(f"{problem}: nothing was written", hint=f"{advice}; {override} overrides this")
    note(f"warning  {problem}; {advice}")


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
    def old(self) -> bytes | None:
        value: bytes | None = self._keyspace.get(self._key, **self._options)
        return value

    @cached_property
    def keys(self) -> list[bytes]:
        scan, key = self._keyspace.scan, self._key
        found = list(scan(key, limit=EACH_SIDE + (self.old is not None), values=False, **self._options))
        if key and self._backwards:
            found += scan(None, key, reverse=True, limit=EACH_SIDE, values=False, **self._options)
        return [one for one in found if one != key and owner_of(one) is None]

    @cached_property
    def values(self) -> list[bytes]:
        related = [key for key in self.keys if not self._mixed or _kind_of(key) == _kind_of(self._key)]
        found = self._keyspace.get_many(related, **self._options) if related else []
        return [value for value in found if value is not None]

    def models(self) -> list[bytes]:
        """Return the values that a new one should resemble. Several neighbours overrule an old one without a type."""
        if self.old is None:
            return self.values
        if value_shape(self.old) in (TEXT, BYTES) and len(self.values) > 1:
            shapes = set(map(value_shape, self.values))
            if len(shapes) == 1 and not shapes & {TEXT, BYTES}:
                return self.values
        return [self.old]

    def mismatches(self, value: bytes) -> list[Mismatch]:
        """Return how the key and this value for it differ from the shapes of the stored ones."""
        of_key = _compare("key", self._key, self.keys) if self.old is None else None
        of_value = _compare("value", value, self.models()) if value != self.old else None
        return [one for one in (of_key, of_value) if one is not None]


def _kind_of(key: bytes) -> bytes | str:
    """Return the first part of a text key, such as `user:`, or else the shape of the key."""
    part = re.match(rb".[^:/]*[:/]", key) if is_text(key) else None
    return key_shape(key) if part is None else part[0]


def _compare(what: str, given: bytes, stored: list[bytes]) -> Mismatch | None:
    shape_of = key_shape if what == "key" else value_shape
    shapes = list(map(shape_of, stored))
    wanted, is_typed = shared_shape(shapes), typed_text(given) is not None
    if wanted is None or wanted == BYTES or (wanted == TEXT and not is_typed) or wanted == shape_of(given):
        return None
    if len(given) <= RESPELLED_BYTES_MAX and (word := respelled(given, wanted)):
        advice = f"write {word}"
    else:
        example = stored[shapes.index(wanted)]
        shown = readable(example, 80)[:100] if wanted in JSON_SHAPES.values() else format_key(example, limit=80)
        advice = f"write it like {shown}"
    problem = f"a {what} here is {wanted}, but this one is {shape_of(given)}"
    return Mismatch(problem, advice, "--typed" if is_typed else "--no-typed")

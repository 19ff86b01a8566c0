"""Lets `dict(db)` read one snapshot with one scan.

`dict` asks for the keys and then for each value. These are separate calls that one bytecode instruction of the caller
makes. `instruction_of` recognises them by that, so that the first scan can answer them all.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Iterable, Iterator
from threading import get_ident
from typing import Any

__all__ = ["Instruction", "begin_merge", "instruction_of", "merged_pair"]

Instruction = tuple[object, int]  # a frame, and the offset of its current instruction

_merged: dict[int, tuple[Instruction, deque[tuple[Any, Any]]]] = {}
"""For each thread, the pairs that a `dict(db)` in progress is about to ask for."""


def instruction_of(depth: int) -> Instruction:
    frame = sys._getframe(depth + 1)
    return frame, frame.f_lasti


def begin_merge(scan: Iterable[tuple[Any, Any]], made_by: Instruction) -> Iterator[Any]:
    """Return the keys of `scan`, and keep its pairs for the instruction `made_by`."""
    pairs = deque(scan)
    _merged[get_ident()] = (made_by, pairs)
    return iter([key for key, _ in pairs])


def merged_pair(key: object) -> tuple[Any, Any] | None:
    """Return the pair of `key` if the caller of `__getitem__` is a `dict(db)` that has just been given this key."""
    if not _merged:
        return None
    thread = get_ident()
    found = _merged.get(thread)
    if found is None:
        return None
    made_by, pairs = found
    pair = pairs.popleft() if pairs and pairs[0][0] is key and instruction_of(2) == made_by else None
    if pair is None or not pairs:
        del _merged[thread]
    return pair

"""The order of diskcache's keys and queues, on a cache whose keys are sorted by their encoded form.

diskcache has SQLite's order: numbers, text, and then bytes. Our encoded text and bytes are sorted correctly among
themselves. A number is encoded as `r` and its decimal text, so 10 comes before 9. The keys of a queue are numbers of
equal length, so for them the two orders agree, and the ends of a queue are found without reading all keys.
"""

from collections.abc import Iterator
from itertools import chain
from typing import Any

from nokv.cache.codec import encode_key
from nokv.cache.entries import Entries
from nokv.errors import UsageError

Pairs = Iterator[tuple[Any, bytes]]  # keys with their entries

QUEUE_START = 500_000_000_000_000  # the number of a queue's first item, as in diskcache
QUEUE_DIGITS = 15
QUEUE_PLACES = 10**11  # a queue can grow by this many numbers on each side of the start
QUEUE_LOW, QUEUE_HIGH = b"49990", b"50010"  # the first digits of QUEUE_START minus and plus QUEUE_PLACES

# Ranges [start, end) of encoded keys. Text begins with "s", bytes with "b", and any other key with "r" and its repr.
FINITE = (b"r-", b"r:")  # in ASCII, "-" comes before the digits and ":" after them
INFINITE = (b"rinf", b"ring")  # everything that begins with "rinf"
QUEUED = b"r" + QUEUE_LOW, b"r" + QUEUE_HIGH  # the numbers that begin with the digits of a queue's keys
UNQUEUED = (b"r-", b"r" + QUEUE_LOW), (b"r" + QUEUE_HIGH, b"r:"), INFINITE  # all numbers outside QUEUED
TEXTS, BYTES = (b"s", b"t"), (b"b", b"c")
OTHERS = (b"c", b"r-"), (b"r:", b"rinf"), (b"ring", b"s")  # the gaps between the ranges above


def is_queue_key(key: Any) -> bool:
    """Return True for a key that `push` may have returned: a number near the start, or a prefix, a dash and one."""
    if type(key) is int:
        return QUEUE_START - QUEUE_PLACES <= key < QUEUE_START + QUEUE_PLACES
    if type(key) is not str or "-" not in key:
        return False
    _prefix, _dash, number = key.rpartition("-")
    return len(number) == QUEUE_DIGITS and number.isdecimal() and is_queue_key(int(number))


def scan_queue(entries: Entries, prefix: str | None, side: str) -> Pairs:
    """Return the keys and entries of a queue, beginning at one side."""
    if side not in ("front", "back"):
        raise UsageError(f"unknown side {side!r}", hint="front | back")
    text_prefix = "" if prefix is None else f"{prefix}-"
    head = b"r" if prefix is None else encode_key(text_prefix)

    def is_item(key: Any) -> bool:  # other keys may begin with the same digits
        number = str(key)[len(text_prefix) :]
        return len(number) == QUEUE_DIGITS and number.isdecimal()

    pairs = entries.scan(head + QUEUE_LOW, head + QUEUE_HIGH, reverse=side == "back")
    return ((key, entry) for key, entry in pairs if is_item(key))


def scan_sorted(entries: Entries, *, reverse: bool) -> Pairs:
    """Return all keys with their entries, in diskcache's order."""
    scans = [_scan_numbers(entries, reverse=reverse)]
    scans += [entries.scan(start, end, reverse=reverse) for start, end in (TEXTS, BYTES, *OTHERS)]
    # A scan sees the state at its first step. Take that now, so that the iteration does not meet the caller's writes.
    started = [chain([first], scan) for scan in scans if (first := next(scan, None)) is not None]
    return chain.from_iterable(reversed(started) if reverse else started)


def _scan_numbers(entries: Entries, *, reverse: bool) -> Pairs:
    """Yield the numeric keys with their entries. Unless they are those of a queue, they are sorted in memory."""
    if _has_only_queued_numbers(entries):
        yield from entries.scan(*QUEUED, reverse=reverse)
        return
    keys = [key for start, end in (FINITE, INFINITE) for key, _ in entries.scan(start, end)]
    for key in sorted(keys, reverse=reverse):
        if entry := entries.fetch(entries.name(key)):
            yield key, entry


def _has_only_queued_numbers(entries: Entries) -> bool:
    """Return True if the numbers look like the keys of one queue. Only its two ends are examined."""
    for reverse in (False, True):
        key, _ = next(entries.scan(*QUEUED, reverse=reverse), (0, b""))
        if len(str(key)) != QUEUE_DIGITS:
            return False
    return not any(any(entries.scan(start, end)) for start, end in UNQUEUED)


def sort_key(key: Any) -> tuple[int, Any]:
    """Return what keys are sorted by: the rank of their type, and then the key or its text."""
    for rank, kinds in enumerate([(int, float), (str,), (bytes,)]):
        if type(key) in kinds:
            return rank, key
    return 3, repr(key)  # all other types come after those three

"""The checks of arguments that directories and clusters share. Pure.

The compiled `get`, `put` and `scan` of a directory repeat them in C; the differential test keeps both in step.

A range is a pair (first, last) that stands for first <= key < last. A `last` of None means no upper bound.
"""

import itertools
from collections.abc import Iterable, Mapping
from operator import index
from typing import Any

from nokv._ext.typed.scans import narrowed
from nokv._ext.typed.scans import successor as successor
from nokv.api.numeric import python_scalar
from nokv.api.types import Buffer, BytesLike, Isolation, Range
from nokv.errors import BytesRequired, Conflict, NotFound, UsageError

VERSION_MAX = (1 << 63) - 1
IN_MEMORY: tuple[type[Any], ...] = (list, tuple, type({}.items()))
"""The kinds of pairs that can be iterated without running the program's code or waiting."""


def as_bytes(value: BytesLike, what: str = "key") -> bytes:
    """Return `value` as bytes. Raise BytesRequired, which names it as `what`, if it is not a buffer."""
    return value if type(value) is bytes else buffer_of(value, what).tobytes()


def buffer_of(value: Any, what: str) -> memoryview:
    """Return the memory of `value`, which may be any buffer of plain data, such as a numpy array.

    numpy's scalars and arrays of objects are buffers too, but their bytes are not what the caller means."""
    hint = "keys and values are bytes"
    if isinstance(value, str):
        hint = "encode it first: text.encode()"
    else:
        try:
            view = memoryview(value)
        except TypeError:  # it is not a buffer
            pass
        except ValueError as error:  # it cannot export its data, and says why
            hint = str(error)
        else:
            if isinstance(value, memoryview) or view.ndim:  # a scalar has no dimension
                # "O" is the format of an object. The names of a record's fields stand between colons, and do not count.
                if "O" not in view.format or "O" not in "".join(view.format.split(":")[::2]):
                    return view
                hint = "it holds references to objects, not their data"
    raise BytesRequired(f"{what} must be bytes, not {type(value).__name__}", hint=hint)


def copied(item: Any) -> Any:
    """Return the bytes that a buffer holds now. Use this on an argument that is read after its owner has run again.

    Anything else is returned as it is, so that the method that gets it raises its usual error."""
    if type(item) is bytes or item is None:
        return item
    try:
        return buffer_of(item, "value").tobytes()
    except BytesRequired:
        return item


def copied_pair(pair: Any) -> Any:
    """Return a key and its value as `copied` does. A malformed pair is returned as it is."""
    try:
        key, value = pair
    except TypeError, ValueError:
        return pair
    if type(key) is bytes and type(value) is bytes:
        return key, value
    return copied(key), copied(value)


def copied_pairs(pairs: Any) -> Any:
    """Copy a dict or a similar mapping, or a list or tuple of pairs, for a call on another thread.

    Any other iterable may wait for a file, so it is left to that thread, which copies each pair as it takes it. It is
    returned as an iterator, which a cancellation can stop."""
    if not isinstance(pairs, IN_MEMORY) and isinstance(pairs, Mapping):
        pairs = pairs.items()
    if isinstance(pairs, IN_MEMORY):
        return list(map(copied_pair, pairs))
    is_iterable = hasattr(pairs, "__iter__") or hasattr(pairs, "__getitem__")
    return itertools.chain(pairs) if is_iterable else pairs  # `chain` does not call `iter` before its first item.


def scan_range(
    start: Buffer | None,
    end: Buffer | None,
    prefix: Buffer | None,
    limit: int | None = None,
    *,
    keys: bool = True,
    values: bool = True,
) -> Range:
    """Check the arguments of a scan and return its range, which may be empty. A prefix narrows `start` and `end`."""
    if not keys and not values:
        raise UsageError("a scan of neither keys nor values", hint="leave one of keys=, values= true")
    if limit is not None and index(limit) < 0:
        raise UsageError(f"limit {limit} is negative", hint="None: no limit")
    first, last = (b"", None) if start is None and end is None else _bounds(start, end)
    if last is not None and first > last:
        raise UsageError("the scan's start is after its end", hint="reverse=True keeps start <= end")
    return (first, last) if prefix is None else narrowed(first, last, as_bytes(prefix, "prefix"))


def range_after(start: Buffer | None, end: Buffer | None, after: Buffer, reverse: object) -> Range:
    """Return the part of a scan's range that comes after the key `after`, in the direction of the scan."""
    first, last = scan_range(start, end, prefix=None)
    after = as_bytes(after, "after")
    # The moved bound never passes the other one, so an `after` beyond the range gives an empty range.
    if reverse:
        return first, max(first, after if last is None else min(last, after))
    first = max(first, after + b"\0")  # the smallest key that is greater than `after`
    return (first if last is None else min(first, last)), last


def several[T](keys: Iterable[T]) -> Iterable[T]:
    """Return `keys` unchanged. Raise UsageError for a single text, whose characters would be taken for keys."""
    if isinstance(keys, (str, bytes, bytearray)):
        raise UsageError(f"{keys!r:.100} is one key, not a list of keys", hint="pass [key]")
    return keys


def deleted_range(start: Buffer | None, end: Buffer | None, prefix: Buffer | None) -> Range:
    """Check the arguments of `delete_range` and return its range, which may be empty."""
    if prefix is not None:
        if start is not None or end is not None:
            raise UsageError("a prefix is a range of its own", hint="give start and end, or prefix=")
        prefix = as_bytes(prefix, "prefix")
        return prefix, successor(prefix)
    if start is None and end is None:
        raise unbounded_delete()
    first, last = _bounds(start, end)
    if last is not None and first > last:
        raise UsageError("the range's start is after its end", hint="a range is start <= key < end")
    return first, last


def unbounded_delete() -> UsageError:
    """Return the error of a `delete_range` without any bound, which is usually a missing value and not an intention."""
    return UsageError(
        "delete_range needs a start, an end or a prefix; nothing was deleted",
        hint='clear() deletes every key. In a batch, delete_range(prefix=b"") does',
    )


def check_same_database(handle: object, other: object) -> None:
    """Raise UsageError if two handles belong to different databases.

    A handle's `_home` has the real path of its directory, or the addresses of its servers. An object without one, such
    as a new `WriteBatch`, belongs to no database."""
    home, other_home = getattr(handle, "_home", None), getattr(other, "_home", None)
    if home is not other_home and home is not None and other_home is not None and home.isdisjoint(other_home):
        raise UsageError(
            f"a handle of {', '.join(sorted(home))} cannot be used in the database {', '.join(sorted(other_home))}",
            hint="take the family or the view from that database, as in other.family(name).typed(...)",
        )


def _bounds(start: Buffer | None, end: Buffer | None) -> Range:
    return b"" if start is None else as_bytes(start, "start"), None if end is None else as_bytes(end, "end")


def is_empty(first: bytes, last: bytes | None) -> bool:
    """Return True if no key can be in this range."""
    return last is not None and first >= last


def check_bulk(*, bulk: bool, atomic: bool) -> None:
    """Raise UsageError if a `put_many` is asked to be both a bulk write and atomic."""
    if bulk and atomic:
        raise UsageError("a put_many with bulk=True cannot be atomic", hint="pass atomic=False as well")


def check_isolation(isolation: Isolation) -> None:
    """Raise UsageError unless `isolation` is None or names a level."""
    if isolation not in (None, "serializable", "snapshot"):
        raise UsageError(f'isolation is "serializable" or "snapshot", not {isolation!r}')


def check_sequence(after: int | None) -> int | None:
    """Return `after` as an int or None. Raise UsageError if it cannot be the `sequence` of a watcher."""
    after = python_scalar(after)
    if after is not None and (not isinstance(after, int) or isinstance(after, bool) or not 0 <= after < 1 << 64):
        raise UsageError(f"after must be the sequence of a watcher or of a change, not {after!r}")
    return after


def check_version(expected: int) -> int:
    """Return `expected` as an int. Raise UsageError if it cannot be a version."""
    if type(expected) is not int:
        expected = python_scalar(expected)
    if not isinstance(expected, int) or isinstance(expected, bool) or not 0 <= expected <= VERSION_MAX:
        raise UsageError(
            f"expect={expected!r} is not a version",
            hint="pass a result of get_versioned or put, or 0 for a missing key",
        )
    return expected


def wrong_version(key: bytes, version: int, expected: int) -> Conflict:
    """Return the error of a write that expected another version than the key has."""
    problem = f"has version {version}, not {expected}"
    if version == expected:
        problem = f"has version {version} again, but from another write"
    hint = "read it again: db.get_versioned(key)"
    return Conflict(f"{key[:64]!r} {problem}", first=key, end=key + b"\0", version=version, hint=hint)


def missing_key(key: object) -> NotFound:
    return NotFound(f"no key {key!r}")

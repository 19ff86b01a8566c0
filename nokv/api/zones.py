"""Refuses a range that would compare datetimes with and without a time zone, as Python does. Pure.

The two kinds have different tags (parts.pyx), so a key without a zone sorts before every key with one, whatever their
times are. A bound of one kind would therefore select all keys of the other kind, or none. As between tuples, a datetime
of a bound is compared only with the keys that have the same parts before it.

Those keys of the other kind are adjacent, so one seek finds out whether any exists. That *probe* finds nothing
in every correct program. A prefix only tests for equality, which Python allows. It is refused only if its own
kind is not stored there at all, because it could then never match.
"""

from collections.abc import AsyncIterable, Callable, Iterable, Mapping, Sequence
from typing import Any

from nokv._ext.typed.parts import leading_parts
from nokv.errors import UsageError

NAIVE, AWARE = b"n", b"t"
OTHER_TAG = {NAIVE: AWARE, AWARE: NAIVE}
LENGTH_FIRST, LENGTH_END = b"\x79", b"\x89"  # the length bytes that the microseconds of the years 1 to 9999 can have
PASSED_OPTIONS = ("family", "read", "timeout_s")  # the options of a call that apply to its probes too


Probe = tuple[bytes, bytes]
"""The encoded parts before a datetime, and a tag. It stands for the keys that have these parts, and then this tag."""
ScanPair = tuple[Any, Any]
"""Two scans. A range is refused if the first has a key, unless there is a second that has one too."""


class ZoneRule:
    """The rule for one type of keys. `find_times` returns the offsets of the datetimes in the encoding of a bound."""

    def __init__(self, find_times: Callable[[bytes], list[int]], decode: Callable[[bytes], Any]) -> None:
        self._find_times = find_times
        self._decode = decode

    def begin(
        self, reader: Any, bounds: Sequence[bytes | None], prefix: bytes | None, options: Mapping[str, Any]
    ) -> ZoneCheck | None:
        """Return the check of a range against the keys that `reader` has now, or None if the range has no datetime.

        This reads nothing yet. It raises UsageError if the bounds could not even be compared with each other, or if
        `reader` is None, which stands for a batch that cannot read."""
        in_bounds = self._times_in(bounds)
        in_prefix = self._times_in((prefix,)) if prefix else ()
        if not in_bounds and not in_prefix:
            return None
        if reader is None:
            raise UsageError(
                "this batch cannot check that the keys in the range have the same kind of datetime as its bounds",
                hint="use the batch of write_batch(), or a transaction",
            )
        if options:
            options = {name: options[name] for name in PASSED_OPTIONS if name in options}

        conflicts: list[ScanPair] = []
        for head, tag in in_bounds:
            if (head, OTHER_TAG[tag]) in in_bounds:
                raise UsageError("one bound of this range has a time zone, and one has none", hint="use one kind")
            conflicts.append((_scan(reader, head + OTHER_TAG[tag], options), None))
        for head, tag in in_prefix:
            conflicts.append((_scan(reader, head + OTHER_TAG[tag], options), _scan(reader, head + tag, options)))
        return ZoneCheck(conflicts, self._decode)

    def _times_in(self, bounds: Sequence[bytes | None]) -> set[Probe]:
        probes = set()
        for bound in bounds:
            if bound:
                for offset in self._find_times(bound):
                    probes.add((bound[:offset], bound[offset : offset + 1]))
        return probes


def _scan(reader: Any, up_to_tag: bytes, options: Mapping[str, Any]) -> Any:
    """Begin a scan of the keys that continue these bytes with the number of a datetime."""
    return reader.scan(up_to_tag + LENGTH_FIRST, up_to_tag + LENGTH_END, values=False, **options)


def rule_for_any_key() -> ZoneRule:
    """Return the rule for keys of unknown types, such as the arguments of a command. It goes by their tags."""

    def find_times(bound: bytes) -> list[int]:
        starts = [0, *(end for _, end in leading_parts(bound))][:-1]
        return [start for start in starts if bound[start : start + 1] in OTHER_TAG]

    def decode(key: bytes) -> tuple[Any, ...]:
        parts = leading_parts(key)
        if not parts or parts[-1][1] != len(key):
            raise ValueError("it is not a typed key")
        return tuple(item for item, _ in parts)

    return ZoneRule(find_times, decode)


class ZoneCheck:
    """The probes of one range. Call `run` if their reader is blocking, and otherwise `run_async`.

    Either may be repeated, also after a cancellation, and then has the same outcome."""

    def __init__(self, conflicts: list[ScanPair], decode: Callable[[bytes], Any]) -> None:
        self._conflicts = conflicts  # those that have not been ruled out
        self._decode = decode
        self._found: Any = None  # the key of the other kind that the last of them has shown

    def run(self) -> None:
        """Raise UsageError if the range would be compared with a key of the other kind."""
        while self._conflicts:
            other_kind, unless = self._conflicts[-1]
            if self._found is None:
                self._found = self._first_key(other_kind)
            if self._found is not None and (unless is None or self._first_key(unless) is None):
                raise _refusal(self._found)
            self._found = None
            self._conflicts.pop()

    async def run_async(self) -> None:
        """Raise UsageError if the range would be compared with a key of the other kind."""
        while self._conflicts:
            other_kind, unless = self._conflicts[-1]
            if self._found is None:
                self._found = await self._first_key_async(other_kind)
            if self._found is not None and (unless is None or await self._first_key_async(unless) is None):
                raise _refusal(self._found)
            self._found = None
            self._conflicts.pop()

    def _first_key(self, scan: Iterable[bytes]) -> Any:
        for data in scan:
            if (key := self._decoded(data)) is not None:
                return key
        return None

    async def _first_key_async(self, scan: AsyncIterable[bytes]) -> Any:
        async for data in scan:
            if (key := self._decoded(data)) is not None:
                return key
        return None

    def _decoded(self, data: bytes) -> Any:
        """Decode a key. Return None for one of another type, such as a text that begins with the letter of a tag."""
        try:
            return self._decode(data)
        except ValueError:
            return None


def _refusal(key: object) -> UsageError:
    return UsageError(
        f"datetimes with and without a time zone cannot be compared, and this range would meet the key {key!r:.200}",
        hint="give the range the same kind of datetime as the keys; to convert keys, scan them without such a bound",
    )

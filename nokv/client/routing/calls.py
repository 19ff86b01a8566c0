"""Packs the small calls of many callers into a few requests, and divides the replies among them again.

A call gets one attempt in this way. If that has no effect, or its answer is unusual, the result is ALONE and the caller
continues by itself through `Sender`, which retries. `waves.py` sends the requests on an event loop, and `direct.py`
on a caller's thread.
"""

from __future__ import annotations

import copy
from collections.abc import Iterable
from enum import Enum, IntEnum
from typing import Any, Final

from nokv._ext.cluster.command import pack_gets, pack_reads, pack_writes
from nokv._ext.cluster.transaction import pack_step
from nokv.client.routing.attempt import unpacked
from nokv.client.routing.routes import Route
from nokv.errors import Corruption, Indeterminate, KeyLocked

__all__ = ["ALONE", "CALLS_MAX", "UNSURE", "Call", "CallKind", "Request", "requests_of"]

CALLS_MAX = 128
"""More callers form several requests, so that the store works on one while the client wakes the callers of another."""
SCANS_MAX = 8
BYTES_MAX = 256 << 10
SLACK_S, SLACK_SHARE = 0.05, 0.05
"""Calls share the earliest of their deadlines if those differ by at most this time and this share of what is left."""
STEP_GROUP = 11
"""`StepKind.GROUP`. Most programs never load the module that defines it."""


class Marker(Enum):
    ALONE = "the attempt had no effect"
    UNSURE = "the step may have taken effect"


ALONE: Final = Marker.ALONE
UNSURE: Final = Marker.UNSURE


class CallKind(IntEnum):
    """The kinds of call, with their commands and results."""

    READ = 0  # a list of keys -> their newest values, all from one instant
    FOLLOWER_READ = 1  # the same from a follower
    SCAN = 2  # (start, end, limit, flags) -> (pairs, more) of the newest data
    WRITE = 3  # (key, value or None) -> None
    STEP = 4  # (first key, packed step) -> the packed answer; with `key_regions`, a list of each
    LONE_STEP = 5  # the same for steps that may wait for a lock, and must not hold up those of other callers


# Module globals are faster to look up than enum members, and every call needs some.
_READ, _FOLLOWER_READ, _SCAN, _WRITE, _STEP, _LONE_STEP = CallKind


class Call:
    """One caller's command for the leader of `route`, which listens at `address`. `size` is its length in bytes."""

    __slots__ = ("command", "deadline", "key_regions", "kind", "lane", "route", "size", "waiter")

    waiter: Any
    """Where the sender puts the result."""

    def __init__(self, kind: CallKind, route: Route, address: str, command: Any, size: int, deadline: float) -> None:
        self.kind = kind
        self.route = route
        self.command = command
        self.size = size
        self.deadline = deadline
        self.lane = (address, kind >= _WRITE)
        """The store, and whether the call writes. Reads do not wait for the syncs of writes."""
        self.key_regions: list[int] | None = None
        """The region of each key or step, for a call that spans several."""


class Request:
    """Calls of one kind that travel as one group of commands."""

    __slots__ = ("calls", "deadline", "keys", "kind", "route", "size", "spans", "write")

    def __init__(self, first: Call) -> None:
        self.calls = [first]
        self.kind = first.kind
        self.write = first.lane[1]
        self.route = first.route
        self.deadline = first.deadline
        self.size = first.size
        self.spans = first.key_regions is not None
        self.keys = {first.command[0]} if first.kind is _WRITE else _NO_KEYS

    def commands(self) -> bytes:
        kind, calls = self.kind, self.calls
        if kind <= _FOLLOWER_READ:
            return pack_gets(calls[0].command if len(calls) == 1 else [key for call in calls for key in call.command])
        commands = [calls[0].command] if len(calls) == 1 else [call.command for call in calls]
        if kind is _WRITE:
            return pack_writes(commands)
        if kind is _SCAN:
            return pack_reads(commands)
        if self.spans:
            commands = [step for call in calls for step in (call.command if call.key_regions else (call.command,))]
        elif len(calls) == 1:
            return commands[0][1]  # type: ignore[no-any-return]
        return pack_step(STEP_GROUP, False, 1, 0, 0, 0, b"", commands, {})

    def key_regions(self) -> list[int]:
        """Return the region of each key or step if the request spans several, or else nothing."""
        if not self.spans:
            return []
        regions: list[int] = []
        for call in self.calls:
            regions += call.key_regions or [call.route.region.region_id] * (1 if self.write else len(call.command))
        return regions

    def results(self, packed: bytes, *, partial: bool) -> list[Any]:
        """Return the result of each call from a reply. Raise Corruption if the reply is malformed."""
        kind, calls = self.kind, self.calls
        if kind <= _FOLLOWER_READ:
            count = len(calls[0].command) if len(calls) == 1 else sum([len(call.command) for call in calls])
            found = unpacked(packed, count, partial=partial)
            if len(found) < count or not _USUAL.issuperset(map(type, found)):
                shares = zip(calls, self._cut(found), strict=True)
                return [values if _is_whole(call, values) else ALONE for call, values in shares]
            return [found] if len(calls) == 1 else self._cut(found)
        if kind is _WRITE:
            (done,) = unpacked(packed, 1, partial=False)
            if done != len(calls) and not isinstance(done, KeyLocked):
                raise Corruption(f"{len(calls)} writes were answered with {done!r}")
            return [None if done == len(calls) else ALONE] * len(calls)
        if self.spans:
            return self._answers(unpacked(packed, len(self.key_regions()), partial=False))
        if kind is not _SCAN and len(calls) == 1:
            return [packed]
        found = unpacked(packed, len(calls), partial=False)
        if kind is not _SCAN:
            return [one if type(one) is bytes else ALONE for one in found]
        version = self.route.region.epoch.version  # the store clips a scan to this range, which its caller must know
        return [
            one if type(one) is tuple and call.route.region.epoch.version == version else ALONE
            for call, one in zip(calls, found, strict=True)
        ]

    def _answers(self, found: list[Any]) -> list[Any]:
        """Divide the results of steps for several regions among the calls."""
        answers = iter([one if type(one) is bytes else ALONE if one is None else UNSURE for one in found])
        return [[next(answers) for _ in call.key_regions] if call.key_regions else next(answers) for call in self.calls]

    def _cut(self, found: list[Any]) -> list[list[Any]]:
        """Divide the values of a read among the calls."""
        results, at = [], 0
        for call in self.calls:
            end = at + len(call.command)
            results.append(found[at:end])
            at = end
        return results

    def failed(self, error: Exception) -> list[Any]:
        """Return the result of each call after `error`. An exception among them is for the caller to raise."""
        if not self.write or not isinstance(error, (Indeterminate, Corruption)):
            return [ALONE] * len(self.calls)  # one caller's mistake must not fail the others
        if self.kind is _WRITE:
            return [copy.copy(error) for _ in self.calls]  # each caller adds a traceback
        return [UNSURE] * len(self.calls)


_USUAL = frozenset((bytes, type(None)))
_NO_KEYS: set[bytes] = set()
_SPANNING = (_READ, _STEP)


def _is_whole(call: Call, values: list[Any]) -> bool:
    return len(values) == len(call.command) and _USUAL.issuperset(map(type, values))


def requests_of(calls: Iterable[Call], now: float) -> list[Request]:
    """Combine the calls of one lane: one request for each kind and region, or for all regions of a kind that spans."""
    requests: list[Request] = []
    with_room: dict[tuple[int, int], list[Request]] = {}
    for call in calls:
        kind, region_id = call.kind, call.route.region.region_id
        candidates = with_room.setdefault((kind, 0 if kind in _SPANNING else region_id), [])
        for request in candidates:
            apart_s = abs(call.deadline - request.deadline)
            if apart_s <= SLACK_S and apart_s <= SLACK_SHARE * (call.deadline - now):
                if kind is _WRITE:
                    if call.command[0] in request.keys:  # each write must become a version, for watchers
                        continue
                    request.keys.add(call.command[0])
                request.calls.append(call)
                request.size += call.size
                if call.deadline < request.deadline:
                    request.deadline = call.deadline
                if call.key_regions is not None or region_id != request.route.region.region_id:
                    request.spans = True
                calls_max = SCANS_MAX if kind is _SCAN else CALLS_MAX
                if len(request.calls) >= calls_max or request.size >= BYTES_MAX:
                    candidates.remove(request)
                break
        else:
            requests.append(Request(call))
            if kind is not _LONE_STEP:
                candidates.append(requests[-1])
                del candidates[:-8]  # callers with many different deadlines must not make the search long
    return requests

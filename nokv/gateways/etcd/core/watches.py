"""Delivers events to watch streams, exactly once and in order.

A watcher is either current or behind. A current watcher is in the index and receives events as they are applied. A
watcher that starts in the past, or whose stream is full, is behind. It stores only a revision, and reads the history
when its client has taken the queued responses. A slow client therefore uses bounded memory and delays no others.

A current watcher also falls behind if a change is very large, or if a previous value has to come from the disk. That is
not its client's fault, so it is *excused*: a compaction does not cancel it, and the sweep waits until it has caught up.
(The *sweep* deletes the history that a compaction has made obsolete.)

A watcher's state is the container that holds it, so that each kind of work finds its watchers without a search:

    state     held in                                      next state
    current   `Watches.index`                              behind or excused, by `fall_behind`
    behind    `WatchStream.behind`                         current, by `catch_up`; or canceled by a compaction
    excused   `WatchStream.behind` and `Watches.excused`   current, by `catch_up`; or behind, if the sweep stops waiting

In the last two states, `catch_up` may stop in the middle of a revision. The events that it has encoded so far then wait
in the watcher's `unsent`, which is None at all other times. A dict whose values are None serves as an ordered set.

etcd's `watchableStore` calls the two kinds synced and unsynced watchers. Responses are encoded by hand here, so that
the watchers of one range can share the encoded events.
"""

from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from operator import itemgetter
from typing import TYPE_CHECKING, NamedTuple

from nokv._ext.cluster.etcdwire import nested, number
from nokv._ext.sst.residency import NotInMemory, without_waiting
from nokv.api.arguments import successor
from nokv.gateways.etcd.core.history import HistoryIndex
from nokv.gateways.etcd.core.keyspace import OPEN_END, POSITION, Event, Keyspace, is_deletion
from nokv.gateways.etcd.core.steps import BYTES_PER_UNIT

if TYPE_CHECKING:
    from nokv.pb import etcd_pb2 as pb

WAITING_BYTES_MAX = 2 << 20
"""When a stream has more than this queued, its watchers fall behind."""
RESPONSE_BYTES = 512 << 10
"""A response ends at the first new revision after this size."""
FRAGMENT_BYTES = 1 << 20
CATCH_UP_COST = 500
"""The approximate work of one `catch_up` call, in the units of cost that `steps.py` defines."""
PUBLISHED_EVENTS_MAX = 5000
"""Maximum number of events that one change hands to watchers. They read further ones gradually from the history."""
WATCHERS_MAX = 100_000
"""Maximum number of watchers on one stream."""
NO_WATCH = -1
"""The watch id of a response that concerns no single watcher."""
_NO_PUT, _NO_DELETE = 0, 1  # the filters of a WatchCreateRequest

# The protobuf fields of a WatchResponse: the numbers of those that vary, and the encoded flags.
_WATCH_ID_FIELD, _COMPACT_REVISION_FIELD, _CANCEL_REASON_FIELD, _EVENTS_FIELD = 2, 5, 6, 11
_CREATED, _CANCELED, _FRAGMENT = number(3, True), number(4, True), number(7, True)

_Span = tuple[bytes, bytes]
"""The key and the range end of a watch. An empty end means only that key, and OPEN_END all keys from it on."""


class _Shape(NamedTuple):
    """The options that decide how a watcher's events are encoded. Watchers with equal ones share the bytes."""

    no_puts: bool
    no_deletes: bool
    with_previous: bool
    fragments: bool


@dataclass(slots=True)
class _Bodies:
    """Groups encoded events into response bodies. Only a fragment may end within a revision."""

    fragments: bool
    finished: list[bytes] = field(default_factory=list)
    # The events of the body that is still open, their total size, and the revision of the last one.
    parts: list[bytes] = field(default_factory=list)
    size: int = 0
    revision: int = 0

    def add(self, revision: int, data: bytes) -> None:
        if revision != self.revision and self.size > RESPONSE_BYTES:
            self.close()
        elif self.fragments and revision == self.revision and self.size + len(data) > FRAGMENT_BYTES:
            self.close(_FRAGMENT)
        self.parts.append(data)
        self.size += len(data)
        self.revision = revision

    def close(self, mark: bytes = b"") -> None:
        if self.parts:
            self.finished.append(mark + b"".join(self.parts))
            self.parts = []
            self.size = 0


@dataclass(slots=True, eq=False)
class _Watcher:
    """One watch, which wants the events from `next_revision` on.

    That field is not advanced while the watcher is current. A watcher that is behind may have stopped within that
    revision. `next_change` is then its index there, and `unsent` holds the earlier events.
    """

    stream: WatchStream
    watch_id: int
    span: _Span
    shape: _Shape
    next_revision: int
    notifies: bool  # it has asked for progress notifications
    idle: bool = True  # it has been sent no event since the last call of `notify_idle`
    id_field: bytes = b""  # its encoded id, which each response repeats
    next_change: int = 0
    unsent: _Bodies | None = None

    def __post_init__(self) -> None:
        self.id_field = number(_WATCH_ID_FIELD, self.watch_id)


def _contains(span: _Span, key: bytes) -> bool:
    start, end = span
    if not end:
        return key == start
    return start <= key and (key < end or end == OPEN_END)


class _Index:
    """The current watchers. Single keys and prefixes are looked up in dicts, and other ranges are tested one by one."""

    def __init__(self) -> None:
        self.watchers: dict[_Span, dict[_Watcher, None]] = {}
        self._prefixes: dict[bytes, _Span] = {}
        self._lengths: Counter[int] = Counter()  # of the prefixes; a key is looked up once for each length
        self._ranges: dict[_Span, None] = {}  # the spans that are neither a single key nor a prefix

    def add(self, watcher: _Watcher) -> None:
        span = watcher.span
        start, end = span
        if span not in self.watchers:
            self.watchers[span] = {}
            if end == successor(start):
                self._prefixes[start] = span
                self._lengths[len(start)] += 1
            elif end:
                self._ranges[span] = None
        self.watchers[span][watcher] = None

    def remove(self, watcher: _Watcher) -> None:
        span = watcher.span
        start, end = span
        del self.watchers[span][watcher]
        if not self.watchers[span]:
            del self.watchers[span]
            if end == successor(start):
                del self._prefixes[start]
                self._lengths -= Counter([len(start)])
            elif end:
                del self._ranges[span]

    def match(self, events: list[Event]) -> dict[_Span, list[Event]]:
        """Return the events of each watched span, in their order."""
        matches: dict[_Span, list[Event]] = {}
        for event in events:
            _, key, _ = event
            if (key, b"") in self.watchers:
                matches.setdefault((key, b""), []).append(event)
            for length in self._lengths:
                # A key that is shorter than `length` must not match again the prefix of its own length.
                if (span := self._prefixes.get(key[:length])) and length <= len(key):
                    matches.setdefault(span, []).append(event)
            for span in self._ranges:
                if _contains(span, key):
                    matches.setdefault(span, []).append(event)
        return matches


class Watches:
    """All watch streams of one member. `header()` returns the current response header."""

    def __init__(self, keyspace: Keyspace, header: Callable[[], bytes]) -> None:
        self.keyspace = keyspace
        self.header = header
        self.streams: dict[WatchStream, None] = {}
        self.index = _Index()
        self.history = HistoryIndex()
        self.events_sent = 0
        self.excused: dict[_Watcher, None] = {}
        """The excused watchers. The owner delays the sweep for them, and clears this when it has waited too long."""

    def needs_compacted(self) -> bool:
        """Return True if an excused watcher still needs compacted history, which the sweep would delete."""
        return any(watcher.next_revision <= self.keyspace.compacted for watcher in self.excused)

    def compacted_for(self, watcher: _Watcher) -> int:
        """Return the compacted revision, or 0 for an excused watcher, to which no compaction applies."""
        return 0 if watcher in self.excused else self.keyspace.compacted

    def publish(self, keyspace: Keyspace | None = None) -> None:
        """Deliver the keyspace's new events. Call this after each change, before any other method or a sweep.

        While a long entry is being applied, the owner sets `self.keyspace` to the state before it, and passes the live
        `keyspace` here afterwards.
        """
        keyspace = keyspace or self.keyspace
        self.keyspace = keyspace
        events = keyspace.events
        keyspace.events = []
        if not events or not self.index.watchers:
            return
        header = self.header()
        matches = self._match_many(events) if len(events) > PUBLISHED_EVENTS_MAX else self.index.match(events)
        for span, matching in matches.items():
            first, _, _ = matching[0]  # the revision of the first event
            encoded: dict[tuple[_Shape, int], list[bytes]] = {}  # the bodies for each shape and first revision
            for watcher in list(self.index.watchers[span]):
                stream = watcher.stream
                # A watch may begin at a future revision. This is `max` without its call, as it runs for each watcher.
                start = first if first >= watcher.next_revision else watcher.next_revision
                if stream.full:
                    stream.fall_behind(watcher, start)
                    continue
                bodies = encoded.get((watcher.shape, start))
                if bodies is None:
                    wanted = matching if start == first else [event for event in matching if event[0] >= start]
                    try:
                        bodies = without_waiting(self._encode_all, wanted, watcher.shape)
                    except NotInMemory:  # for a previous value
                        stream.fall_behind(watcher, start)
                        self.excused[watcher] = None
                        continue
                    encoded[watcher.shape, start] = bodies
                for body in bodies:
                    watcher.idle = False
                    stream.send(header + watcher.id_field + body)
                self.events_sent += len(matching)

    def _match_many(self, events: list[Event]) -> dict[_Span, list[Event]]:
        """Return the events of the spans that have few. Only the watchers of the other spans fall behind."""
        # 1. Sort the events by key, and find the run of each span in that order.
        keys = list(map(itemgetter(1), events))
        order = sorted(range(len(keys)), key=keys.__getitem__)  # A deletion has its keys in order already.
        runs = []
        for start, end in self.index.watchers:
            first = bisect_left(order, start, key=keys.__getitem__)
            above = end or start + b"\0"  # A single key ends at the next possible key.
            stop = len(keys) if end == OPEN_END else bisect_left(order, above, key=keys.__getitem__)
            if first < stop:
                runs.append((stop - first, first, (start, end)))

        # 2. Serve the spans with the fewest events, as long as the budget lasts.
        first_revision, _, _ = events[0]
        matches = {}
        events_left = PUBLISHED_EVENTS_MAX
        for count, first, span in sorted(runs):
            events_left -= count
            if events_left >= 0:
                matches[span] = [events[at] for at in sorted(order[first : first + count])]
            else:
                self.excused.update(self.index.watchers[span])
                self._fall_behind(span, first_revision)
        return matches

    def replace(self, keyspace: Keyspace) -> None:
        """Switch to the state from a snapshot. Every watcher reads what it missed from the new history."""
        for span in list(self.index.watchers):
            self._fall_behind(span, self.keyspace.revision + 1)
        self.keyspace = keyspace
        self.excused.clear()  # The new history may have been swept.

    def _fall_behind(self, span: _Span, revision: int) -> None:
        for watcher in list(self.index.watchers[span]):
            watcher.stream.fall_behind(watcher, max(watcher.next_revision, revision))

    def _encode_all(self, events: list[Event], shape: _Shape) -> list[bytes]:
        bodies = _Bodies(shape.fragments)
        for event in events:
            self.encode(event, shape, 0, bodies)  # 0 omits no previous value, because new events are not compacted.
        bodies.close()
        return bodies.finished

    def encode(self, event: Event, shape: _Shape, compacted: int, bodies: _Bodies) -> int:
        """Add the event to `bodies` unless it is filtered out, and return the number of bytes processed.

        Previous values are omitted up to the revision `compacted`, because they may have been swept.
        """
        no_puts, no_deletes, with_previous, _ = shape
        revision, _, record = event
        is_filtered = no_deletes if is_deletion(record) else no_puts
        if is_filtered:
            return len(record)
        encoded = self.keyspace.encode_event(event, with_previous=with_previous and revision > compacted)
        data = nested(_EVENTS_FIELD, encoded)
        bodies.add(revision, data)
        return len(data)


def _load_history(watcher: _Watcher, start: bytes, compacted: int, keyspace: Keyspace) -> None:
    """Read the next events of a watcher, which brings them into memory. Any thread may do that."""
    positions, _, _ = HistoryIndex().find(keyspace, *watcher.span, start)  # The shared index belongs to the event loop.
    for position in positions[:CATCH_UP_COST]:
        event = keyspace.event_at(position)
        revision, _, _ = event
        keyspace.encode_event(event, with_previous=watcher.shape.with_previous and revision > compacted)


class WatchStream:
    """The watchers of one Watch call.

    `wake()` is called when `take` or `catch_up` has work. While no response is queued, a new one is offered to `push`
    first.
    """

    def __init__(self, watches: Watches, wake: Callable[[], None], push: Callable[[bytes], bool] | None = None) -> None:
        self.watchers: dict[int, _Watcher] = {}
        self.behind: dict[int, _Watcher] = {}  # in the order in which they get to read the history
        self.full = False  # not a property, because it is read for each event of each watcher
        self.missed: Callable[[Keyspace], None] | None = None
        """The disk read that the last `catch_up` stopped for, or None if it found everything in memory.

        The owner runs it on another thread, with a snapshot of the keyspace, and then calls `catch_up` again."""
        self._watches = watches
        self._wake = wake
        self._push = push
        self._waiting: deque[bytes] = deque()
        self._waiting_bytes = 0
        self._used_ids: set[int] = set()  # As in etcd, a compacted watcher keeps its id until the client cancels it.
        self._next_id = 0
        self._owes_progress = False
        watches.streams[self] = None

    def close(self) -> None:
        for watcher in list(self.watchers.values()):
            self._remove(watcher)
        del self._watches.streams[self]

    # -- requests -----------------------------------------------------------------------------------------------------
    def create(self, request: pb.WatchCreateRequest) -> None:
        """Add a watcher and confirm it, or send the reason why it is refused."""
        key, end, watch_id = request.key or b"\0", request.range_end, request.watch_id
        if end and end != OPEN_END and key >= end:
            return self.refuse("mvcc: watcher range is empty")
        if watch_id and watch_id in self._used_ids:
            return self.refuse("mvcc: duplicate watch ID provided on the WatchStream")
        if len(self.watchers) >= WATCHERS_MAX:
            return self.refuse(f"etcdserver: a stream has at most {WATCHERS_MAX} watchers")

        if not watch_id:  # The client leaves the choice to the server.
            while self._next_id in self._used_ids:
                self._next_id += 1
            watch_id = self._next_id
            self._next_id = self._next_id + 1
        if len(self._used_ids) > 2 * WATCHERS_MAX:  # A client that never cancels must not make this set grow forever.
            self._used_ids = set(self.watchers)
        self._used_ids.add(watch_id)

        following = self._watches.keyspace.revision + 1
        filters: list[int] = list(request.filters)
        shape = _Shape(_NO_PUT in filters, _NO_DELETE in filters, request.prev_kv, request.fragment)
        start = max(request.start_revision or following, 0)
        watcher = _Watcher(self, watch_id, (key, end), shape, next_revision=start, notifies=request.progress_notify)
        self.watchers[watch_id] = watcher
        if start < following:
            self.behind[watch_id] = watcher
            self._wake()
        else:
            self._watches.index.add(watcher)
        self._respond(watch_id, _CREATED)

    def refuse(self, reason: str) -> None:
        self._respond(NO_WATCH, _CREATED + _CANCELED + nested(_CANCEL_REASON_FIELD, reason.encode()))

    def cancel(self, watch_id: int) -> None:
        if watch_id in self.watchers:
            self._remove(self.watchers[watch_id])
        if watch_id in self._used_ids:
            self._used_ids.remove(watch_id)
            self._respond(watch_id, _CANCELED)
            self._report_progress()  # This watcher may have been the last one that was behind.

    def request_progress(self) -> None:
        """Send a progress response once all watchers have caught up, since it promises that no event is outstanding."""
        self._owes_progress = True
        self._report_progress()

    def notify_idle(self) -> None:
        """Send the current revision to each watcher that asked for it and has had no event since the last call."""
        for watcher in self.watchers.values():
            if watcher.notifies and watcher.idle and self._is_at_present(watcher) and not self.full:
                self._respond(watcher.watch_id, b"")
            watcher.idle = True
        self._report_progress()

    def _is_at_present(self, watcher: _Watcher) -> bool:
        """Return True if the watcher is neither behind nor waiting for a future revision.

        A client resumes after the revision that it was last sent, so only such a watcher may be sent the current one.
        """
        return watcher.watch_id not in self.behind and watcher.next_revision <= self._watches.keyspace.revision + 1

    def _report_progress(self) -> None:
        if self._owes_progress and not self.behind and all(map(self._is_at_present, self.watchers.values())):
            self._owes_progress = False
            self._respond(NO_WATCH, b"")

    # -- responses ----------------------------------------------------------------------------------------------------
    def take(self) -> bytes | None:
        """Remove and return the next queued response, or None."""
        if not self._waiting:
            return None
        response = self._waiting.popleft()
        self._waiting_bytes -= len(response)
        self.full = self._waiting_bytes > WAITING_BYTES_MAX
        return response

    def catch_up(self) -> None:
        """Advance the watchers that have been behind the longest, within one budget."""
        self.missed = None
        if not self.behind:
            return
        self._wake()  # This call may leave work for another.
        watches, keyspace = self._watches, self._watches.keyspace
        budget = CATCH_UP_COST
        while self.behind and budget > 0:
            if self.full or self.missed is not None:
                break  # The client has to take responses first, or the owner has to read from the disk.
            watcher = next(iter(self.behind.values()))
            if watcher.next_revision < watches.compacted_for(watcher):
                self._remove(watcher)
                self._respond(watcher.watch_id, _CANCELED + number(_COMPACT_REVISION_FIELD, keyspace.compacted))
                budget -= 1
                continue
            budget -= self._read_history(watcher, budget)
            if watcher.unsent is not None:
                break  # It stays first, so that a stream holds only one unfinished revision.
            # The watcher becomes current if it has read everything, and otherwise moves to the end of the line.
            del self.behind[watcher.watch_id]
            if watcher.next_revision > keyspace.revision:
                watches.index.add(watcher)
                watches.excused.pop(watcher, None)
            else:
                self.behind[watcher.watch_id] = watcher
        self._report_progress()

    def _read_history(self, watcher: _Watcher, budget: int) -> int:
        """Advance the watcher by about `budget`, send it the complete revisions, and return the cost."""
        watches, keyspace = self._watches, self._watches.keyspace
        bodies = watcher.unsent or _Bodies(watcher.shape.fragments)
        compacted = watches.compacted_for(watcher)

        # 1. Encode events. A position is a revision and the index of a change in it. The watcher will go on at
        # `resume_at`, the first position that has not been handled, even if the budget or a disk read stops the loops.
        resume_at = POSITION.pack(watcher.next_revision, watcher.next_change)
        end = POSITION.pack(keyspace.revision + 1, 0)
        cost = 1
        try:
            while resume_at < end and cost <= budget:
                positions, searched_until, search_cost = watches.history.find(keyspace, *watcher.span, resume_at)
                cost += search_cost
                encoding_cost = 0
                for position in positions:
                    resume_at = position
                    if encoding_cost > budget:
                        break
                    size = watches.encode(keyspace.event_at(position), watcher.shape, compacted, bodies)
                    encoding_cost += 1 + size // BYTES_PER_UNIT
                    watches.events_sent += 1
                else:  # Every change that the search has found is encoded.
                    resume_at = searched_until
                cost += encoding_cost
        except NotInMemory:
            self.missed = partial(_load_history, watcher, resume_at, compacted)
        watcher.next_revision, watcher.next_change = POSITION.unpack(resume_at)

        # 2. Send the revisions that are complete.
        if watcher.next_revision > bodies.revision:
            bodies.close()
        # Clients concatenate all responses after a fragment, so a revision's fragments must be sent together.
        sendable = len(bodies.finished)
        while sendable and bodies.finished[sendable - 1].startswith(_FRAGMENT):
            sendable -= 1
        for body in bodies.finished[:sendable]:
            watcher.idle = False
            self._respond(watcher.watch_id, body)
        del bodies.finished[:sendable]
        watcher.unsent = bodies if bodies.parts else None
        return cost

    def fall_behind(self, watcher: _Watcher, next_revision: int) -> None:
        """Take a current watcher out of the index. It will read the history from `next_revision` on."""
        self._watches.index.remove(watcher)
        watcher.next_revision = next_revision
        self.behind[watcher.watch_id] = watcher
        self._wake()

    def _respond(self, watch_id: int, body: bytes) -> None:
        self.send(self._watches.header() + number(_WATCH_ID_FIELD, watch_id) + body)

    def send(self, response: bytes) -> None:
        if self._push is not None and not self._waiting and self._push(response):
            return
        self._waiting.append(response)
        self._waiting_bytes += len(response)
        self.full = self._waiting_bytes > WAITING_BYTES_MAX
        self._wake()

    def _remove(self, watcher: _Watcher) -> None:
        del self.watchers[watcher.watch_id]
        self._watches.excused.pop(watcher, None)
        if self.behind.pop(watcher.watch_id, None) is None:
            self._watches.index.remove(watcher)

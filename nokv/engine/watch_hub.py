"""Serves any number of watchers of one handle with one thread and one reader of the log.

The thread reads each new record once, and finds the subscriptions that want it by their prefixes. So a subscription
costs nothing while other keys are written. Such a subscription is *attached*.

One that begins in the past, or does not take its changes, is *detached*. It is then only a position in the log. Each
time its owner asks for more, the thread reads one piece from there, until it has caught up and is attached again.

Only the thread touches the cursors and the index. Owners reach it through a queue without a lock, because a finalizer
may close a subscription at any time.
"""

import threading
from bisect import bisect_left, insort
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator

from nokv.api.changes import Change
from nokv.engine.watch import WAIT_S, LogCursor, LogRecord, Source, Watcher
from nokv.env.threads import ShieldedThread
from nokv.errors import FellBehind, NoKVError

UNREAD_BYTES_MAX = 1 << 20
"""A subscription is detached when more changes arrive while it has this many unread."""
CHANGE_BYTES = 200
"""A change counts this much beyond its key and value."""


class Subscription:
    """The changes for one watcher. Its owner takes them from `changes`, and then looks at `error`."""

    def __init__(self, reader: _Reader, cursor: LogCursor) -> None:
        self.changes: deque[Change] = deque()
        self.error: Exception | None = None
        self.closed = False
        self.notify: Callable[[], object] = lambda: None
        """Called on any thread when the owner should look again."""
        self.cursor = cursor
        self.is_attached = False
        self._reader = reader
        self._delivered = cursor.sequence  # every change up to here has been put into `changes`
        self._unread_bytes = 0

    # -- for the owner ------------------------------------------------------------------------------------------------
    @property
    def sequence(self) -> int:
        """Every change up to this sequence has been taken."""
        # An attached subscription also advances with the reader while only other keys are written. The thread writes
        # these fields in the opposite order, so a race makes the result too low, and never too high.
        shared = self._reader.delivered
        delivered = max(shared if self.is_attached else 0, self._delivered)
        return self.changes[0].sequence - 1 if self.changes else delivered

    def newest_sequence(self) -> int:
        """Return the sequence of the latest write to the database. Raise Closed or Forked."""
        _, newest = self._reader.source.position()
        return newest

    def ask(self) -> None:
        """Ask for more changes. Raise Closed or Forked if none can come."""
        self._reader.source.position()
        if not self.is_attached:
            self._reader.attend_to(self)

    def close(self) -> None:
        if not self.closed:
            self.closed = True
            self._reader.attend_to(self)
            self.notify()

    # -- for the thread -----------------------------------------------------------------------------------------------
    def is_full(self) -> bool:
        """Return True if the owner has left too many changes unread."""
        return bool(self.changes) and self._unread_bytes >= UNREAD_BYTES_MAX

    def deliver(self) -> None:
        """Hand the cursor's pending changes to the owner. Raise NotFound if the family has been dropped."""
        if not self.changes:
            self._unread_bytes = 0
        while (change := self.cursor.take()) is not None:
            self._unread_bytes += CHANGE_BYTES + len(change.key) + len(change.value or b"")
            self.changes.append(change)
            self._delivered = change.sequence
        self._delivered = max(self._delivered, self.cursor.sequence)

    def detach(self, segment: int, sequence: int) -> None:
        """Become a position in the log, from which the thread will read for this subscription alone."""
        self.cursor.skip_to(segment, sequence)
        self._delivered = max(self._delivered, sequence)
        self.is_attached = False


class WatchHub:
    """The subscriptions of one handle. Its thread runs, and the log is kept, only while there are any."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._reader: _Reader | None = None

    def subscribe(self, watcher: Watcher) -> Subscription:
        """Take over a new watcher, which the caller must not use any more."""
        source, cursor = watcher._source, watcher._cursor
        with self._lock:
            if self._reader is None:
                reader = _Reader(source, cursor.at_the_end(source))
                ShieldedThread(target=self._run, args=(reader,), name="nokv-watch", daemon=True).start()
                self._reader = reader
            else:
                source.close()  # the reader's own source keeps the log already
            subscription = Subscription(self._reader, cursor)
            self._reader.subscriptions.add(subscription)
            self._reader.attend_to(subscription)
        return subscription

    def _run(self, reader: _Reader) -> None:
        try:
            while True:
                with self._lock:
                    if self._reader is not reader:  # the start of this thread was interrupted
                        return
                    if not reader.subscriptions:
                        self._reader = None
                        return
                reader.step()
        except Exception as error:  # The owners raise it.
            with self._lock:
                self._reader = None
            for subscription in list(reader.subscriptions):
                reader.end(subscription, error)
        finally:
            reader.close()


class _Reader:
    """The work of the hub's thread."""

    def __init__(self, source: Source, cursor: LogCursor) -> None:
        self.source = source
        self.subscriptions: set[Subscription] = set()
        self.delivered = cursor.sequence
        """The attached subscriptions have all their changes up to this sequence."""
        self._segment = cursor.segment  # The record after `delivered` is in this segment or a later one.
        self._cursor = cursor
        self._attached = _PrefixIndex()
        cursor.wanted = self._attached.prefixes
        self._asking: deque[Subscription] = deque()  # the queue of `attend_to`
        # The dicts with None as their values serve as ordered sets.
        self._behind: dict[Subscription, None] = {}  # the detached ones whose owners wait, in the order of their turns
        # By family id, the attached subscriptions whose last record has deleted the whole family. See `_note_emptied`.
        self._emptied: dict[int, dict[Subscription, None]] = {}

    def attend_to(self, subscription: Subscription) -> None:
        """Make the thread look at a subscription that is new, closed or waiting. Any thread may call this."""
        self._asking.append(subscription)
        self.source.wake()

    def step(self) -> None:
        """Do one pass of the thread's loop, or sleep if there is no work."""
        segment, target = self.source.position()
        while self._asking:
            self._attend(self._asking.popleft())
        if target > self.delivered:
            self._follow(segment, target)
        for subscription in self._dropped():
            self._deliver(subscription)
        if self._behind:  # Only one piece for one of them, so that the attached ones do not have to wait long.
            self._catch_up(next(iter(self._behind)))
        elif self.subscriptions:
            self.source.wait(self._has_work, WAIT_S)

    def end(self, subscription: Subscription, error: Exception | None) -> None:
        """End a subscription, because it was closed or with an error that its owner will raise."""
        self._detach(subscription)
        self._behind.pop(subscription, None)
        self.subscriptions.discard(subscription)
        subscription.cursor.release()
        subscription.error = error
        subscription.notify()

    def close(self) -> None:
        self._cursor.release()
        self.source.close()

    def _has_work(self) -> bool:
        if self._asking or self._dropped():
            return True
        _, newest = self.source.position()
        return newest > self.delivered

    def _dropped(self) -> list[Subscription]:
        """Return the subscriptions of the families that have been dropped. Only each family's oldest one is asked."""
        dropped = (family for family in self._emptied.values() if next(iter(family)).cursor.is_over())
        return [subscription for family in dropped for subscription in family]

    def _attend(self, subscription: Subscription) -> None:
        """Give a subscription its next state: ended, attached, or waiting for its next piece of the log."""
        if subscription.closed:
            self.end(subscription, None)
        elif subscription.is_attached or subscription.error is not None:
            return
        elif subscription.cursor.sequence >= self.delivered:
            self._attach(subscription)
        elif not subscription.changes:  # otherwise its owner asks again after taking them
            self._behind[subscription] = None

    def _follow(self, segment: int, target: int) -> None:
        """Read the next piece of the log for the attached subscriptions."""
        cursor = self._cursor
        try:
            cursor.read(target)
        except FellBehind:  # Each subscription finds out by itself whether it has missed anything.
            for subscription in list(self._attached):
                self._detach(subscription)
            cursor.skip_to(segment, target)
        for subscription, records in self._attached.divide(cursor.pending).items():
            if subscription.is_full():
                self._detach(subscription)
            else:
                subscription.cursor.feed(records)
                self._deliver(subscription)
        cursor.pending.clear()
        self._segment = cursor.segment
        self.delivered = cursor.sequence

    def _catch_up(self, subscription: Subscription) -> None:
        """Read the next piece of the log for one detached subscription."""
        del self._behind[subscription]
        try:
            subscription.cursor.read(self.delivered)
        except (NoKVError, OSError) as error:
            self.end(subscription, error)
        else:
            self._deliver(subscription)
            self._attend(subscription)

    def _deliver(self, subscription: Subscription) -> None:
        try:
            subscription.deliver()
        except NoKVError as error:
            self.end(subscription, error)
        else:
            self._note_emptied(subscription)
            subscription.notify()

    def _attach(self, subscription: Subscription) -> None:
        subscription.cursor.release()
        subscription.is_attached = True
        self._attached.add(subscription)
        self._note_emptied(subscription)

    def _detach(self, subscription: Subscription) -> None:
        if subscription.is_attached:
            subscription.detach(self._segment, self.delivered)
            self._attached.remove(subscription)
            self._note_emptied(subscription)
            subscription.notify()

    def _note_emptied(self, subscription: Subscription) -> None:
        """Keep `_emptied` up to date for this subscription.

        A drop logs only the deletion of the family's keys. So after such a record, the thread must ask whether the
        family still exists."""
        family = subscription.cursor.prefix[0]
        if subscription.is_attached and subscription.cursor.emptied:
            self._emptied.setdefault(family, {})[subscription] = None
        elif family in self._emptied:
            self._emptied[family].pop(subscription, None)
            if not self._emptied[family]:
                del self._emptied[family]


class _PrefixIndex:
    """Subscriptions by their prefix. A put costs one lookup for each length that the prefixes have."""

    def __init__(self) -> None:
        self._by_prefix: dict[bytes, set[Subscription]] = {}
        self._lengths: Counter[int] = Counter()
        self.prefixes: list[bytes] = []
        """The distinct prefixes in order, with which compiled code skips all other keys."""

    def __iter__(self) -> Iterator[Subscription]:
        return (subscription for same in self._by_prefix.values() for subscription in same)

    def add(self, subscription: Subscription) -> None:
        prefix = subscription.cursor.prefix
        if prefix not in self._by_prefix:
            insort(self.prefixes, prefix)
        self._by_prefix.setdefault(prefix, set()).add(subscription)
        self._lengths[len(prefix)] += 1

    def remove(self, subscription: Subscription) -> None:
        prefix = subscription.cursor.prefix
        self._by_prefix[prefix].remove(subscription)
        if not self._by_prefix[prefix]:
            del self._by_prefix[prefix]
            del self.prefixes[bisect_left(self.prefixes, prefix)]
        self._lengths -= Counter([len(prefix)])  # unlike a decrement, this removes a length whose count reaches 0

    def divide(self, records: Iterable[LogRecord]) -> dict[Subscription, list[LogRecord]]:
        """Return the records that concern each subscription."""
        by_subscription: defaultdict[Subscription, list[LogRecord]] = defaultdict(list)
        for record in records:
            _, key, _, end = record
            if end is None:
                prefixes = [key[:length] for length in self._lengths if length <= len(key)]
            else:  # a range delete concerns every prefix that has a key in [key, end)
                prefixes = [prefix for prefix in self._by_prefix if key[: len(prefix)] <= prefix < end]
            for prefix in prefixes:
                for subscription in self._by_prefix.get(prefix, ()):
                    by_subscription[subscription].append(record)
        return by_subscription

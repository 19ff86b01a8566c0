"""The context of a command: the keyspace within one unit, and how its client wants to be answered. Pure.

A *unit* of work is one atomic group of reads and writes of rows. On a cluster it may first be a *dry run*, which finds
out which rows to fetch and is then repeated. A key's *head* is the row with its type, size and expiry. A *space* is the
set of rows that one database uses, and the *catalog* names the space of each. The *sweeper* removes expired and
discarded rows in the background.

The operations on single keys are in the compiled base classes, in `nokv/_ext/redis/keyspace.pyx` and `dispatch.pyx`.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

from msgspec.structs import replace

from nokv._ext.redis.dispatch import Executor
from nokv._ext.redis.heads import Entry, Space, decode_head
from nokv._ext.redis.replies import NULL_ARRAY, CommandError
from nokv._ext.redis.snapshot import RowsMissing, SnapshotRows
from nokv.gateways.redis.core.relay import Message, Relay
from nokv.gateways.redis.core.state import GatewayState
from nokv.gateways.redis.core.table import Command, resolve
from nokv.gateways.redis.storage import field_expiry, layout
from nokv.gateways.redis.storage.layout import COUNTS, TIME_BYTES, span, u64
from nokv.gateways.redis.storage.sizes import NO_QUOTA, OUT_OF_MEMORY, Quota, decode_quota

Reply = Any
"""`nokv/_ext/redis/replies.pyx` lists the types."""
Request = tuple[Command, list[bytes]]
OK = "OK"
NO_REPLY = object()

OVERDUE_MAX = 1000
"""Maximum number of expired keys that one KEYS or DBSIZE removes. The sweeper removes the rest."""
EXPIRED_FIELDS_MAX = 512
"""Maximum number of a hash's expired fields that one unit removes, if the unit can be put off."""
LATE_COMMIT_MS = 60_000
"""How long after a flush another gateway may still commit into the old space."""


@dataclass
class ExpiryBacklog(Exception):
    """A hash has too many expired fields for one unit. The job is discarded, and runs again when they are gone."""

    db: int
    key: bytes


@dataclass(slots=True)
class Blocked:
    """Returned instead of a reply: run the command again when one of these keys has changed."""

    keys: Sequence[bytes]
    kind: int
    timeout_ms: int
    """The timeout. 0 means to wait forever."""
    last_words: Sequence[bytes] = ()
    """These words replace the last words of the request from now on."""
    timeout_reply: Reply = NULL_ARRAY


@dataclass(slots=True)
class Deferred:
    """Returned by a command that was given the connection: this function computes the reply in a unit."""

    function: Callable[[Call], Reply]
    requests: Sequence[Request]
    """The requests that the function is going to run."""


class Call(Executor):
    """The first argument of every command that works on data. One call may run several commands in its unit."""

    state: GatewayState
    command: Command
    on_thread = False
    """The unit does not run on the event loop, so a script may take its time."""
    may_put_off = False
    """The owner of the unit handles ExpiryBacklog."""
    _fields_left: int | None = None
    """During `remove_overdue`, the number of expired fields that may still be removed. It is None at other times."""
    quota = NO_QUOTA
    """On a cluster: `maxmemory` as this unit has loaded or stored it."""

    # -- running commands ---------------------------------------------------------------------------------------------
    def run(self, *words: bytes) -> Reply:
        """Run a command that works on data, and raise its error reply if it has one."""
        self.unit.moved_bytes = 0
        reply = self.attempt(resolve(words), list(words))
        if isinstance(reply, CommandError):
            raise reply
        return reply

    def lacks_rows(self) -> bool:
        """Return True in a dry run that has needed a row which was not fetched yet. Its results will be discarded."""
        return isinstance(source := self.unit.source, SnapshotRows) and source.lacks_rows

    def block(self, keys: Sequence[bytes], kind: int, timeout_ms: int, last_words: Sequence[bytes] = ()) -> Reply:
        """Return the result of a blocking command that has found nothing. In MULTI or a script it does not wait."""
        return Blocked(keys, kind, timeout_ms, last_words) if self.may_block else NULL_ARRAY

    def pairs(self, pairs: Iterable[tuple[Any, Any]]) -> list[Any]:
        """Return an array for each pair in RESP3, and one flat array in RESP2."""
        return list(pairs) if self.protocol == 3 else [item for pair in pairs for item in pair]

    @contextmanager
    def selected(self, db: int) -> Iterator[None]:
        """Select another database for the duration of the block."""
        before = self.db
        self.select(db)
        try:
            yield
        finally:
            self.select(before)

    # -- single keys --------------------------------------------------------------------------------------------------
    def existing(self, key: bytes, kind: int | None = None) -> Entry:
        if (entry := self.find(key, kind)) is None:
            raise CommandError("ERR no such key")
        return entry

    def size(self, key: bytes, kind: int) -> int:
        entry = self.find(key, kind)
        return 0 if entry is None else entry.size

    def first_of(self, keys: Sequence[bytes], kind: int) -> Entry | None:
        """Return the first key that exists. A client that is already blocked ignores keys of other types."""
        for key in keys:
            entry = self.find(key, None if self.was_blocked else kind)
            if entry is not None and entry.kind == kind:
                return entry
        return None

    @contextmanager
    def result(self, key: bytes, kind: int, event: bytes) -> Iterator[Entry]:
        """Yield an empty collection for the block to fill. It replaces whatever the key was."""
        entry = self.replace(key, kind, self.find(key))
        yield entry
        self.save(entry, event if entry.size else b"")

    def expire(self, entry: Entry, at_ms: int) -> None:
        """Make a key expire at this time. If the time has passed, the key is deleted."""
        if at_ms <= self.now_ms:
            self.delete(entry)
        else:
            entry.expires_ms = at_ms
            self.save(entry)
            self.notify("g", b"expire", entry.key)

    def persist(self, entry: Entry) -> bool:
        """Remove the expiry of a key. Return False if it had none."""
        if not entry.expires_ms:
            return False
        entry.expires_ms = 0
        self.save(entry)
        self.notify("g", b"persist", entry.key)
        return True

    def expire_fields(self, entry: Entry) -> None:
        """Remove a hash's expired fields. The keyspace calls this before it returns the hash to a command.

        The sweeper stops at its budget. A command must not see any expired field, so it raises ExpiryBacklog if some
        are left, or removes them all if its owner cannot put it off."""
        limit = self._fields_left or (EXPIRED_FIELDS_MAX if self.may_put_off else entry.size + 1)
        removed = field_expiry.remove_expired(self, entry, limit)
        if self._fields_left is not None:
            self._fields_left -= removed
        elif 0 < entry.field_expiry_ms < self.now_ms:
            raise ExpiryBacklog(self.db, entry.key)
        self.save(entry, b"hexpired" if removed else b"", new_version=removed > 0)

    def persist_field(self, entry: Entry, field: bytes) -> None:
        field_expiry.set_expiry(self, entry, field, 0)

    # -- whole databases ----------------------------------------------------------------------------------------------
    def is_alive(self, entry: Entry) -> bool:
        """Return False if a key that a scan has found has expired. It is removed then, so that it cannot come back."""
        has_expired = 0 < entry.expires_ms < self.now_ms
        if not has_expired and not 0 < entry.field_expiry_ms < self.now_ms:
            return True
        # Beyond OVERDUE_MAX, an expired key is only left out. A hash with expired fields needs `find` to tell whether
        # any field is left.
        return (not has_expired or len(self.expired) < OVERDUE_MAX) and self.find(entry.key) is not None

    def keys(self, prefix: bytes = b"") -> Iterator[bytes]:
        """Yield the keys of the selected database that have this prefix and have not expired."""
        space, skip = self.space, len(self.space.heads)
        for row, head in self.unit.walk(*span(space.heads + prefix)):
            entry = decode_head(space, row[skip:], head)
            if not (entry.expires_ms or entry.field_expiry_ms) or self.is_alive(entry):
                yield entry.key

    def overdue(self, index: bytes, limit: int) -> list[bytes]:
        """Return the keys whose time in this expiry index has passed."""
        rows = self.unit.scan(index, index + u64(self.now_ms), limit=limit)
        return [row[len(index) + TIME_BYTES :] for row, _ in rows]

    def remove_overdue(self, keys: Sequence[bytes], collections_max: int | None = None) -> bool:
        """Remove those of these keys that have expired, and some expired fields. Return True if more may be left.

        A cluster needs a scan for each collection, and stops after `collections_max` of them."""
        self.unit.prefetch([self.space.heads + key for key in keys])
        self._fields_left = max(EXPIRED_FIELDS_MAX, len(keys))
        collections = 0
        try:
            for key in keys:
                if self.state.has_peers and (head := self.unit.get(self.space.heads + key)):
                    is_collection = decode_head(self.space, key, head).kind != layout.STRING
                    collections += 1 if is_collection else 0
                with suppress(RowsMissing):  # A dry run goes on, so that the scans of all keys are fetched together.
                    self.find(key)  # Finding a key removes it, or its fields, if they have expired.
                if not self._fields_left or collections == collections_max:
                    return True
            return False
        finally:
            self._fields_left = None

    def stored_counts(self, space: Space) -> tuple[int, int]:
        """Like `counts`, but include the keys that have expired and are not removed yet."""
        slots = [COUNTS.unpack(value) for _, value in self.unit.scan(*span(space.counters))]
        return sum(keys for keys, _ in slots), sum(expiring for _, expiring in slots)

    def counts(self, space: Space) -> tuple[int, int]:
        """Return the number of keys, and how many of them have an expiry time."""
        keys, expiring = self.stored_counts(space)
        overdue = len(self.overdue(space.expiries, OVERDUE_MAX)) if expiring else 0
        return keys - overdue, expiring - overdue

    def flush(self, db: int) -> None:
        """Empty a database by giving it a new space, unless it has no counter row and so has never had a key."""
        if self.unit.scan(*span(self.spaces[db].counters), limit=1):
            self.discard(self.spaces[db].prefix, LATE_COMMIT_MS if self.state.has_peers else 0)
            self.assign({db: max(space.number for space in self.spaces) + 1})

    def assign(self, numbers: dict[int, int]) -> None:
        """Give these databases other spaces."""
        spaces = [numbers.get(db, space.number) for db, space in enumerate(self.spaces)]
        row = layout.encode_catalog(self.version(), spaces)
        self.unit.put(layout.CATALOG, row)
        self.spaces = layout.decode_catalog(row)
        self.select(self.db)
        self.changed.extend((db, None) for db in numbers)  # None stands for all keys of the database.

    def version(self) -> int:
        """Return the format version of the stored data."""
        catalog = self.unit.get(layout.CATALOG)
        return catalog[0] if catalog else 1  # The version is the catalog's first byte.

    def require_version(self, version: int) -> dict[bytes, bytes]:
        """Raise the format version, so that older releases refuse the data. Return the rows that this writes."""
        if self.version() >= version:
            return {}
        row = layout.encode_catalog(version, [space.number for space in self.spaces])
        self.unit.put(layout.CATALOG, row)
        return {layout.CATALOG: row}

    # -- maxmemory on a cluster ---------------------------------------------------------------------------------------
    def load_quota(self) -> Quota:
        self.quota = decode_quota(self.unit.get(layout.QUOTA))
        self.refusal = OUT_OF_MEMORY if self.quota.is_full else None
        return self.quota

    def store_quota(self, quota: Quota) -> None:
        if quota != self.quota:
            self.unit.put(layout.QUOTA, layout.pack(quota))
            self.load_quota()

    def share_limit(self, bytes_max: int, policy: str) -> None:
        """Store `maxmemory` and its policy for all gateways."""
        old = self.quota
        if (bytes_max, policy) != (old.bytes_max, old.policy):
            # A higher limit or another policy may make room, so it ends the refusal.
            is_full = old.is_full and 0 < bytes_max <= old.bytes_max and policy == old.policy
            self.store_quota(
                replace(old, bytes_max=bytes_max, policy=policy, requests=old.requests + 1, is_full=is_full)
            )
        if not bytes_max:
            self.forget_count()

    def forget_count(self) -> None:
        """Note that the following writes do not record their sizes."""
        quota = decode_quota(self.unit.get(layout.QUOTA))
        if quota.counted_ms:
            self.store_quota(replace(quota, counted_ms=0))

    # -- messages -----------------------------------------------------------------------------------------------------
    def publish(self, topic: bytes, payload: bytes) -> int:
        """Return the number of receivers. The message is delivered when the unit has been committed."""
        if self.state.has_peers:
            return Relay(self, self.state).send(topic, payload)
        if receivers := self.state.subscriptions.receivers(topic):
            self.messages.append(Message(topic, payload))
        return receivers

    def share_events(self, letters: str) -> None:
        """Store `notify-keyspace-events` for all gateways, because any of them may remove an expired key."""
        if self.state.has_peers:
            self.unit.put(layout.EVENTS, letters.encode() or None)
            self.events = letters

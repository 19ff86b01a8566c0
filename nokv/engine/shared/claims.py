"""The claims of a shared directory, which are in its control page (docs/internals/formats/shared.md).

Each process has a queue of its own, which *mirrors* the claims of the other processes from the page, and *publishes*
its own ones there. The page has little room, so it gets a coarser form of a large claim, and only the first of very
many. The owner's process also keeps the exact keys, so that the threads of a function never wait for it when they
write other keys.

While a claim of a process waits, or a write may wait for another process, there is one *keeper* thread. That sleeps
until the awaited process changes its claims. It also looks every KEEP_S whether that process has died.
"""

import contextlib
import itertools
import math
import struct
import time
import weakref
from typing import Any, NamedTuple, cast

from nokv._ext.base.crc32c import crc32c
from nokv._ext.shared.controlpage import ControlPage
from nokv.api.fair_queue import Ticket
from nokv.api.ranges import coarsened, first_overlap, merged
from nokv.api.types import Range
from nokv.engine.claims import Claims
from nokv.engine.shared.folder import PAGE_BYTES, Word
from nokv.env.locks import collector_paused
from nokv.env.threads import ShieldedThread
from nokv.errors import Busy, Closed

TABLE_AT = 512
TABLE_BYTES = PAGE_BYTES - TABLE_AT
CLAIM_BYTES_MAX = 1024
"""Maximum size of the ranges of one claim. A claim that does not fit beside the others gets less, or is left out."""
KEEP_S = 0.1
RENEW_S = 0.5
"""A claim that waits is published again after this long, so that it expires only if its process is stopped."""
FORMAT = 1
_TABLE = struct.Struct("<IHH")  # the checksum of the rest, the format, and the size of the claims
_CLAIM = struct.Struct("<QQQ?H")  # rank, owner, until_ns, holds, and the number of ranges
_RANGE = struct.Struct("<HH")  # the sizes of the bounds; an end of size 0 means no bound

_exact_keys: dict[tuple[int, int], list[Range]] = {}  # by the rank and the owner of each claim of this process


class Claim(NamedTuple):
    """A claim in the control page."""

    rank: int
    owner: int
    """The slot of the call's process."""
    until_ns: int
    holds: bool
    """False while the call waits for earlier claims of its keys. Only later claims wait for it then, and no write."""
    keys: list[Range]


class SharedClaims(Claims):
    """The claims of all processes, as one member sees them. The page's lock is taken before the queue's mutex."""

    is_shared = True

    def __init__(self) -> None:
        super().__init__()
        self._own: dict[Ticket, list[Range]] = {}  # the claims of this member, with the keys that the page gets
        self._mirrored: dict[tuple[int, int], tuple[Claim, Ticket]] = {}  # those of the others, by rank and owner
        self._expiry_ns: float = math.inf  # the time at which the first claim in the page expires
        self._published_epoch = 0
        self._published_s = 0.0
        self._has_keeper = False

    def is_claimed_elsewhere(self, db: Any, ranges: list[Range]) -> bool:
        page = db._page
        if page is None or not page[Word.CLAIMS]:
            return False
        now_ns = time.monotonic_ns()
        claims = decode_claims(bytes(page.map[TABLE_AT:]))  # Without the lock, a table may be torn and so look empty.
        others = [claim for claim in claims if claim.owner != page.slot and now_ns < claim.until_ns]
        return first_overlap(merged(keys for claim in others for keys in claim.keys), ranges) is not None

    def enter(self, db: Any, write: Ticket) -> None:
        self.join(write)
        if not self._mirrored:  # The write waits for no claim that comes later, so only this process can hold it up.
            return
        if self._keep(db) and (page := db._page) is not None:
            page.announce_claims()  # The keeper has to listen to another process now.

    def take(self, db: Any, claim: Ticket) -> None:
        if self.is_nested:
            return
        _exact_keys[claim.rank, _page(db).slot] = claim.keys
        self._own[claim] = coarsened(claim.keys, lambda keys: _size_of(keys) <= CLAIM_BYTES_MAX)
        self._publish(db, joining=claim)
        self._keep(db)

    def release(self, db: Any, claim: Ticket) -> None:
        for name in [name for name in list(_exact_keys) if name[0] == claim.rank]:
            _exact_keys.pop(name, None)
        self._own.pop(claim, None)
        self.leave(claim)
        if db._claims is self and not self.is_nested:  # The child of a fork has other claims.
            with contextlib.suppress(Closed):  # The claim has ended with the member's slot.
                db._check_open()
                self._publish(db)

    # -- the page -----------------------------------------------------------------------------------------------------
    def _refresh(self, db: Any) -> None:
        page = _page(db)
        if self._version != page[Word.CLAIMS]:
            with collector_paused, page, self._mutex:
                self._mirror(page)
        if self._expiry_ns <= time.monotonic_ns():
            self._publish(db)  # This drops the expired claims, so that writes need not come here any more.

    def _mirror(self, page: ControlPage) -> None:
        """Make the queue agree with the page about the claims of the others. The caller holds both locks."""
        version = page[Word.CLAIMS]
        if version == self._version:
            return
        stored = decode_claims(bytes(page.map[TABLE_AT:])) if version else []
        self._version = version
        self._expiry_ns = min((claim.until_ns for claim in stored), default=0 if version else math.inf)
        others = {(claim.rank, claim.owner): claim for claim in stored if claim.owner != page.slot}
        ended = self._mirrored.keys() - others.keys()
        for name, claim in others.items():
            known, ticket = self._mirrored.get(name) or (None, Ticket(claim.rank, []))
            if claim != known:
                self._mirrored[name] = claim, ticket
                if (keys := _exact_keys.get(name, claim.keys)) != ticket.keys:
                    ticket.keys = keys
                self.queue.mirror(ticket, claim.until_ns / 1e9, self._clock(), holds=claim.holds)
        self._forget(ended)

    def _forget(self, names: set[tuple[int, int]]) -> None:
        for name in names:
            _, ticket = self._mirrored.pop(name)
            self.queue.leave(ticket, self._clock())

    def _publish(self, db: Any, joining: Ticket | None = None, dead: frozenset[int] = frozenset()) -> None:
        """Write this member's claims to the page, and drop those that have expired or whose owner is `dead`."""
        page = _page(db)
        with collector_paused, page, self._mutex:
            self._mirror(page)
            now_ns = time.monotonic_ns()
            others = [claim for claim, _ in self._mirrored.values()]
            self._forget({(one.rank, one.owner) for one in others if one.until_ns <= now_ns or one.owner in dead})
            if joining is not None:
                self.queue.join(joining, self._clock())
            claims = [claim for claim, _ in self._mirrored.values()]
            claims += self._fitting(page.slot, (TABLE_BYTES - len(encode_claims(claims))) // 2)
            table = encode_claims(claims)
            page.map[TABLE_AT : TABLE_AT + len(table)] = table
            self._version = page[Word.CLAIMS] = max(self._version + 1, now_ns) if claims else 0  # None comes twice.
            self._expiry_ns = min((claim.until_ns for claim in claims), default=math.inf)
            self._published_epoch, self._published_s = self._own_epoch(), self._clock()
        page.announce_claims()

    def _fitting(self, slot: int, room: int) -> list[Claim]:
        """Return as many of this member's claims as fit into `room` bytes, first those that hold."""
        now_s = self._clock()
        holding = (ticket for ticket in self.queue.holders.tickets if now_s < ticket.until_s)
        waiting = (ticket for ticket in self.queue.waiting if not ticket.since)
        claims: list[Claim] = []
        for ticket in itertools.chain(holding, waiting):
            if (keys := self._own.get(ticket)) is None:
                continue
            room -= _CLAIM.size
            keys = coarsened(keys, lambda fewer: _size_of(fewer) <= room)  # noqa: B023  (it is called at once)
            room -= _size_of(keys)
            if room < 0:
                break
            until_s = ticket.until_s if ticket.since else now_s + RENEW_S + ticket.hold_s
            claims.append(Claim(ticket.rank, slot, int(until_s * 1e9), bool(ticket.since), keys))
        return claims

    def _own_epoch(self) -> int:
        """Return the epoch at which the latest of this member's claims began to hold."""
        return max((ticket.since for ticket in self.queue.holders.tickets if ticket in self._own), default=0)

    # -- the keeper ---------------------------------------------------------------------------------------------------
    def _keep(self, db: Any) -> bool:
        """Start the keeper if a ticket waits. Return True if it was running already."""
        with self._mutex:
            had_keeper = self._has_keeper
            if had_keeper or not self.queue.waiting:
                return had_keeper
            self._has_keeper = True
        keeper = ShieldedThread(target=self._run_keeper, args=(weakref.ref(db),), name="nokv-claims", daemon=True)
        try:
            keeper.start()
        except RuntimeError:  # There is no thread to be had, so the waiters go on when their blockers expire.
            self._has_keeper = False
        except BaseException:  # The thread may begin all the same, but a second keeper does no harm.
            self._has_keeper = False
            raise
        return False

    def _run_keeper(self, reference: weakref.ref[Any]) -> None:
        try:
            while (sleep := self._look(reference())) is not None:
                page, events, owners = sleep
                page.wait_for_claims(events, owners, KEEP_S)
        except BaseException as error:
            self._has_keeper = False
            db = reference()
            if db is not None and not db.closed and not isinstance(error, Closed):
                raise

    def _look(self, db: Any) -> tuple[ControlPage, int, list[int]] | None:
        """Bring the queue and the page up to date. Return what to sleep on, or None if the keeper is not needed."""
        if db is None:
            raise Closed("the database is closed")
        page = _page(db)
        events = page.claim_events()
        with contextlib.suppress(Busy):  # A process has stopped with the lock. The claims expire meanwhile.
            self._refresh(db)
            dead = frozenset(owner for owner in self._awaited_owners() if not page.is_taken(owner))
            with self._mutex:
                is_due = self._own_epoch() > self._published_epoch or self._clock() >= self._published_s + RENEW_S
            if dead or (is_due and self._own):
                self._publish(db, dead=dead)
        with self._mutex:
            if self.queue.waiting or self._own_epoch() > self._published_epoch:
                return page, events, self._awaited_owners()
            self._has_keeper = False
            return None

    def _awaited_owners(self) -> list[int]:
        with self._mutex:
            return list({claim.owner for claim, ticket in self._mirrored.values() if ticket.followers})


def _page(db: Any) -> ControlPage:
    _, page = db._membership()
    return cast("ControlPage", page)


def _size_of(keys: list[Range]) -> int:
    return sum(_RANGE.size + len(first) + len(end or b"") for first, end in keys)


def encode_claims(claims: list[Claim]) -> bytes:
    parts: list[bytes] = []
    for rank, owner, until_ns, holds, keys in claims:
        parts.append(_CLAIM.pack(rank, owner, until_ns, holds, len(keys)))
        for first, end in keys:
            parts += _RANGE.pack(len(first), len(end or b"")), first, end or b""
    body = b"".join(parts)
    checked = _TABLE.pack(0, FORMAT, len(body))[4:] + body
    return crc32c(checked).to_bytes(4, "little") + checked


def decode_claims(table: bytes) -> list[Claim]:
    """Return the claims at the start of `table`. A table that a dying process has left half written has none."""
    claims: list[Claim] = []
    try:
        checksum, form, size = _TABLE.unpack_from(table)
        table, at = table[: _TABLE.size + size], _TABLE.size
        if form != FORMAT or checksum != crc32c(table[4:]):
            return []
        while at < len(table):
            rank, owner, until_ns, holds, count = _CLAIM.unpack_from(table, at)
            at += _CLAIM.size
            keys: list[Range] = []
            for _ in range(count):
                first_size, end_size = _RANGE.unpack_from(table, at)
                first, end = struct.unpack_from(f"{first_size}s{end_size}s", table, at + _RANGE.size)
                at += _RANGE.size + first_size + end_size
                keys.append((first, end or None))
            claims.append(Claim(rank, owner, until_ns, holds, keys))
    except struct.error:
        return []
    return claims

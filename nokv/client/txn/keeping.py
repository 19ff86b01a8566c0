"""Holds a commit to the declarations of its families, and adds the entries of their indexes (_ext/typed/entries.pyx).

That needs the stored values of the written keys, and the owners of unique values. They become further reads of the
commit, which the stores check. The program has not made these reads, so after a conflict on them the commit begins
again, and this derives everything anew.

The first attempt of a commit by value reads the newest values, and merely assumes that each new unique value is free.
It thus needs at most one request before the commit, which may be made while the commit waits for its timestamp. Every
other attempt reads all that it needs at its own timestamp.
"""

import contextlib
from collections.abc import Collection, Container, Mapping
from typing import Any, NamedTuple

from nokv._ext.base.pending import PendingWrites
from nokv._ext.typed.entries import Changes, Keeper
from nokv.api.schema.keepers import check_version
from nokv.api.schema.unknown import keep_unknown
from nokv.client.arguments import check_step_sizes
from nokv.client.backend import Backend, Commit, Scan, conflict_on
from nokv.client.declarations import Declarations, Known
from nokv.client.readset import RangeRead, ReadSet
from nokv.client.txn.waves import TimeLimit
from nokv.cluster.keyspace import KeyRange, Keyspace
from nokv.errors import Duplicate, SchemaMismatch, UsageError

WHOLE_FAMILY = [(b"", None)]
READ_AT_ONCE = 1024
LONG_BYTES = 1 << 20
"""An attempt is long if it has read more than READ_AT_ONCE rows, or more than this many bytes."""
ERASED_ENTRIES_MAX, ERASED_BYTES_MAX = 1_000_000, 256 << 20
"""The limits on the entries that the range deletes of one commit remove from the indexes of a family."""

type Written = list[tuple[Keyspace, PendingWrites[Any]]]
"""The families to which a transaction writes, with its writes."""


class Kept(NamedTuple):
    """A commit with all that the declarations add. If it `is_long`, the timeout bounds only each of its steps."""

    commit: Commit
    is_long: bool = False


class RangeTooLarge(UsageError):
    """The records of a deleted range have too many entries for one commit. Those before the raw key `end` do not."""

    end = b""


async def read_ahead(
    backend: Backend, written: Written, known: Container[bytes], deadline: float
) -> dict[bytes, bytes | None]:
    """Return the newest values that `kept` will need beside those of the raw keys `known`, if one request gets them."""
    declarations = Declarations.of(backend)
    keys: list[bytes] = []
    for space, own in written:
        if Changes(declarations.keeper_of(space), own.classes, keep_unknown).needs_old:
            keys += [key for key in space.wrap_keys(list(own.values)) if key not in known]
    values = await backend.read_newest(keys, deadline) if keys else None
    return {} if values is None else dict(zip(keys, values, strict=True))


async def kept(
    backend: Backend,
    commit: Commit,
    written: Written,
    versions: Mapping[str, int],
    lasting: Mapping[Keyspace, Collection[bytes]],
    ahead: Mapping[bytes, bytes | None],
    deadline: float,
    *,
    may_assume: bool,
) -> Kept:
    """Hold `commit` to the declarations. `versions` has those that the program's handles have declared, and `lasting`
    the keys whose records the transaction has taken never to expire. `ahead` is the result of `read_ahead`.

    Raise UsageError for a record that does not fit, Duplicate, and SchemaMismatch."""
    has_ranges = any(own.erased and own.erased != WHOLE_FAMILY for _, own in written)
    by_value = may_assume and commit.values is not None and not has_ranges
    limit = TimeLimit(backend.deadlines, deadline)
    while True:
        known = await _declarations_for(backend, commit, written, limit.deadline)
        doubted = [space.wrap(key) for space in lasting if not known.never_expires(space) for key in lasting[space]]
        if doubted:
            await _check_lasting(backend, commit, doubted, limit.deadline)
        # A comparison of values would not notice a time to live that one of those records gets from now on.
        attempt = _Attempt(backend, commit, known, limit, ahead, by_value=by_value and not doubted)
        try:
            for space, own in written:
                keeper = known.keepers.get(space.id)
                check_version(keeper, space.name, versions.get(space.name, 0))
                await attempt.add(space, own, keeper)
        except (Duplicate, SchemaMismatch, UsageError) as refusal:
            if await Declarations.of(backend).were_outdated(known, [space for space, _ in written], limit.deadline):
                continue
            if isinstance(refusal, Duplicate):
                await attempt.check_own_reads()
            raise
        is_governed = any(space.id in known.keepers for space, _ in written)
        return Kept(attempt.result(is_governed=is_governed), attempt.is_long)


async def _check_lasting(backend: Backend, commit: Commit, keys: list[bytes], deadline: float) -> None:
    """Raise Conflict unless these raw keys have no time to live, now that the records of their families may have one.

    If the commit has expiries, it may have made that change itself, and has a timestamp at which it can read."""
    if not commit.expiries:
        raise conflict_on(keys[0], "the declaration of the family of {} has changed meanwhile")
    expiries = await backend.expiries_of(keys, commit.hold, deadline)
    for key in keys:
        if expiries.get(key) is not None:
            raise conflict_on(key, "{} has changed since it was read")


async def _declarations_for(backend: Backend, commit: Commit, written: Written, deadline: float) -> Known:
    """Return the declarations, after seeing to it that each family with indexes may have the expiring records that it
    gets."""
    declarations = Declarations.of(backend)
    known = declarations.known
    for space, own in written if commit.expiries else ():
        if own.expiries and known.needs_expiry_mark(space):
            known = await declarations.allow_expiry(space, deadline)
    return known


class _Attempt:
    """The writes and the further reads of one attempt, in raw keys."""

    def __init__(
        self,
        backend: Backend,
        commit: Commit,
        known: Known,
        limit: TimeLimit,
        ahead: Mapping[bytes, bytes | None],
        *,
        by_value: bool,
    ) -> None:
        self._backend = backend
        self._commit = commit
        self._known = known
        self._limit = limit
        self._by_value = by_value
        self._ahead = ahead if by_value else {}  # Only a comparison of values shows that they still hold.
        self._writes = dict(commit.writes)
        self._expiries = dict(commit.expiries)
        self._cleared: list[KeyRange] = list(commit.cleared)
        self._reads = ReadSet()
        self._rows_read = self._bytes_read = 0

    @property
    def is_long(self) -> bool:
        return self._rows_read > READ_AT_ONCE or self._bytes_read > LONG_BYTES

    def _note_read(self, rows: int, size: int) -> None:
        self._rows_read += rows
        self._bytes_read += size
        if self.is_long:
            self._limit.renew()

    async def add(self, space: Keyspace, own: PendingWrites[Any], keeper: Keeper | None) -> None:
        """Check and complete the writes to one family."""
        changes = Changes(keeper, own.classes, keep_unknown)
        if keeper is None and not changes.needs_old:
            return
        hidden = self._known.hidden
        has_indexes = keeper is not None and bool(keeper.indexes)
        is_cleared = own.erased == WHOLE_FAMILY

        # 1. The deleted ranges. The entries of a whole family go without being read.
        if keeper is not None and hidden is not None and is_cleared:
            self._cleared += [hidden.bounds(plan.prefix, plan.prefix + b"\xff") for plan in keeper.indexes]
        elif keeper is not None and has_indexes:
            for first, last in own.erased:
                unique_count = sum(plan.is_unique for plan in keeper.indexes)
                await self._erase(space, own, changes, space.bounds(first, last or b""), unique_count)

        # 2. The single keys. The stored expiry is not read, so a family that may have one gets all entries again.
        raw = space.wrap_keys(list(own.values))
        olds = await self._stored(raw) if changes.needs_old and not is_cleared else [None] * len(raw)
        has_new_expiry = keeper is not None and keeper.notes_expiry
        for stored, (key, value), old in zip(raw, own.values.items(), olds, strict=True):
            is_reborn = own.reborn is not None and key in own.reborn
            self._writes[stored] = changes.write(key, old, value, self._expiries.get(stored), has_new_expiry, is_reborn)
        if keeper is None or hidden is None or not has_indexes:
            return

        # 3. The claims of unique indexes, now that all records are known.
        claims = changes.unique_entries()
        if is_cleared or not claims:
            changes.finish([None] * len(claims))
        elif self._by_value:
            owners = _owners_among(keeper, zip(own.values, olds, strict=True))
            self._reads.values.update((hidden.wrap(claim), owners.get(claim)) for claim in claims)
            changes.finish([owners.get(claim) for claim in claims])
        else:
            changes.finish(await self._stored(hidden.wrap_keys(claims)))
        for entry, value, expiry in changes.writes:
            self._writes[hidden.wrap(entry)] = value
            if expiry is not None:
                self._expiries[hidden.wrap(entry)] = expiry

    async def _erase(
        self, space: Keyspace, own: PendingWrites[Any], changes: Changes, bounds: KeyRange, claims: int
    ) -> None:
        """Delete the entries of the stored records in a range, each of which has about this many `claims`. The commit
        checks that the range has no other records."""
        record = RangeRead(*bounds, reverse=False)
        self._reads.ranges.append(record)
        timeout_s = self._backend.deadlines.left(self._limit.deadline)
        entries, size = changes.writes, 0
        async for stored, old in self._backend.scan(Scan(*bounds), self._commit.hold, timeout_s):
            count = len(entries)
            if record.count and (count + record.count * claims > ERASED_ENTRIES_MAX or size > ERASED_BYTES_MAX):
                raise _too_large(space, stored)
            record.add(stored, old)
            self._note_read(1, len(old))
            if (key := space.unwrap(stored)) not in own.values:
                changes.write(key, old, None, None, True, True)
                size += sum([len(entry) for entry, _, _ in entries[count:]])
        record.complete = True

    async def _stored(self, keys: list[bytes]) -> list[bytes | None]:
        """Return the stored values of raw keys, and note them for the commit."""
        found = self._reads.values
        own = self._commit.values if self._by_value and self._commit.values is not None else {}
        missing = [key for key in keys if key not in own]
        if self._ahead:
            found.update((key, self._ahead[key]) for key in missing if key in self._ahead)
            missing = [key for key in missing if key not in self._ahead]
        found.update(zip(missing, await self._read(missing), strict=True))
        return [own[key] if key in own else found[key] for key in keys]

    async def _read(self, keys: list[bytes]) -> list[bytes | None]:
        read_ts = 0 if self._by_value else self._commit.hold.timestamp
        values: list[bytes | None] = []
        for start in range(0, len(keys), READ_AT_ONCE):
            part = keys[start : start + READ_AT_ONCE]
            found = await self._backend.read_keys(part, read_ts, self._limit.deadline, follower=False)
            self._note_read(len(found), sum([len(value) for value in found if value]))
            values += found
        return values

    def _own_reads(self) -> ReadSet | None:
        """Return those reads of the program that this attempt has to check by repeating them."""
        if self._commit.values is None or self._by_value:
            return self._commit.reads
        reads = ReadSet()
        reads.values.update(self._commit.values)
        reads.expiries.update(self._commit.read_expiries or {})
        return reads

    async def check_own_reads(self) -> None:
        """Raise Conflict if the program has read an outdated value, which may be the reason for a duplicate."""
        reads = self._own_reads()
        if reads is not None and not self._by_value:
            for (key, then), now in zip(reads.values.items(), await self._read(list(reads.values)), strict=True):
                if then != now:
                    raise conflict_on(key, "{} has changed since it was read")

    def result(self, *, is_governed: bool) -> Commit:
        commit, own = self._commit, self._own_reads()
        writes = sorted(self._writes.items())
        check_step_sizes(writes)
        # In a cluster, a write detects the conflicts of its own key. Other servers do so only if no read is checked.
        is_implied = self._backend.compares_values or own is None
        further = self._reads.without(self._writes) if is_implied else self._reads
        return commit._replace(
            writes=writes,
            expiries=self._expiries,
            cleared=self._cleared,
            has_read=commit.has_read or bool(self._reads),
            reads=further.joined(own) if further else own,
            values={**self._reads.values, **(commit.values or {})} if self._by_value else None,
            declared_ts=self._known.timestamp if is_governed else 0,
        )


def _too_large(space: Keyspace, end: bytes) -> RangeTooLarge:
    error = RangeTooLarge(
        f"a transaction deletes at most {ERASED_ENTRIES_MAX:,} entries of the indexes of {space.name!r}, with "
        f"{ERASED_BYTES_MAX >> 20} MiB; nothing was written",
        hint="call delete_range outside the transaction, where it takes several",
    )
    error.end = end
    return error


def _owners_among(keeper: Keeper, records: Any) -> dict[bytes, bytes]:
    """Return the owner of each unique value that these pairs of a key and a stored record, or None, have."""
    owners: dict[bytes, bytes] = {}
    plans = [plan for plan in keeper.indexes if plan.is_unique]
    for key, old in records:
        for plan in plans if old is not None else ():
            # It may not fit an index that is being built, and has no entry there.
            with contextlib.suppress(UsageError):
                owners.update(dict.fromkeys(plan.entries_of(key, old, is_stored=True), key))
    return owners

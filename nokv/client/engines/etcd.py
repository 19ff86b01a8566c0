"""The backend for etcd. Timestamps and unique versions are revisions, and a time to live is a lease."""

import math
import os
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from itertools import batched
from typing import Any

from nokv._ext.base.batch import expiry_after
from nokv.api.arguments import wrong_version
from nokv.api.types import Timeout
from nokv.client.address import Address
from nokv.client.arguments import COUNTED_NOTE, Write
from nokv.client.backend import RUN_AGAIN, Commit, Pair, Scan, conflict_on
from nokv.client.engines.base import EngineBackend, Entry, now_ms
from nokv.client.engines.etcd_members import Members
from nokv.client.hold import Hold
from nokv.client.routing.attempt import Again
from nokv.cluster.keyspace import KeyRange
from nokv.errors import Conflict, NotAllowed, NotFound, NotSupported, PreconditionFailed
from nokv.pb import etcd_pb2 as pb
from nokv.rpc.tls import Tls, load_tls

LEASES_MAX = 100_000
"""Maximum number of cached leases. At this bound the client clears its cache and asks etcd again."""
REVISION_MAX = (1 << 63) - 1
OPEN = b"\0"
"""etcd's marker for an open bound. As a key it is the first key, and as a range end it means "to the last key"."""
SAME_EXPIRY_MS = 100
"""A key keeps its lease if a transaction writes it with an expiry that is this close to the one that it has read."""
NESTED_OPERATIONS = 64
"""The size of a nested transaction. etcd allows it as many operations as the enclosing one has left of its limit."""


class _Revision(Hold):
    """A revision to read at, with the leases of the keys whose expiries a transaction has read there."""

    def __init__(self, revision: int) -> None:
        super().__init__(revision, now_ms())
        self.leases: dict[bytes, tuple[int, int]] = {}  # key -> its lease, and the Unix time in milliseconds of its end


class EtcdBackend(EngineBackend):
    """Implements the requests of `EngineBackend` with etcd's API. `Members` chooses the server for each."""

    mode = "etcd"
    group_keys = 128  # the default of --max-txn-ops

    def __init__(self, address: Address, timeout_s: float, tls_dir: str | os.PathLike[str] | Tls | None) -> None:
        super().__init__(address, timeout_s)
        self.tls = load_tls(tls_dir)
        self._members = Members(address, self.tls)
        self._granted: dict[int, int] = {}  # a Unix second -> the lease of the values that expire in it
        self._ends: dict[int, int] = {}  # lease -> the Unix time in milliseconds at which it ends
        self._ends_revision = 0  # the revision at which those leases were seen

    def _unconnected(self) -> EtcdBackend:
        return EtcdBackend(self._address, self.deadlines.timeout_s, self.tls)

    async def close(self) -> None:
        self.deadlines.closed = True
        await self._members.close()

    async def _ask(self, name: str, request: Any, deadline: float) -> Any:
        """Make an idempotent call, and retry it until the deadline."""
        return await self._repeating(lambda: self._members.attempt(name, request, deadline, write=False), deadline)

    # -- reads --------------------------------------------------------------------------------------------------------
    async def hold(self, deadline: float) -> Hold:
        try:
            answer = await self._ask("Range", pb.RangeRequest(key=OPEN, count_only=True), deadline)
        except NotAllowed:
            # This user may read some prefixes only. An empty transaction needs no permission, but a member would answer
            # it from its own state, which may be old. One that is nested in another goes through Raft.
            nested = pb.TxnRequest(success=[pb.RequestOp(request_txn=pb.TxnRequest())])
            answer = await self._ask("Txn", nested, deadline)
        return _Revision(answer.header.revision)

    async def _read_group(self, keys: list[bytes], read_ts: int, deadline: float) -> tuple[list[Pair], int]:
        records, revision = await self._records(keys, read_ts, deadline)
        return [(record.key, record.value) for record in records], revision

    async def _records(
        self, keys: Sequence[bytes], revision: int, deadline: float, *, keys_only: bool = False
    ) -> tuple[list[pb.KeyValue], int]:
        """Return the records of those keys that exist, and the revision they were read at. 0 means the present."""
        reads = [_read(key, revision=min(revision, REVISION_MAX), keys_only=keys_only) for key in keys]
        answer = await self._ask("Txn", pb.TxnRequest(success=reads), deadline)
        return _records_in(answer), revision or answer.header.revision

    async def _read_range(self, scan: Scan, read_ts: int, deadline: float) -> list[Entry]:
        if scan.high == OPEN:  # only the empty key is below it
            return []
        request = pb.RangeRequest(
            key=scan.low or OPEN,
            range_end=scan.high or OPEN,
            limit=scan.limit,
            revision=min(read_ts, REVISION_MAX),
            keys_only=not scan.values,
        )
        answer = await self._ask("Range", request, deadline)
        return [(record.key, record.value, record.lease) for record in answer.kvs]

    async def get_versioned(self, key: bytes, deadline: float) -> tuple[bytes | None, int]:
        records, _ = await self._records([key] if key else [], revision=0, deadline=deadline)
        return (records[0].value, self._version(records[0])) if records else (None, 0)

    def _version(self, record: pb.KeyValue) -> int:
        """Return a key's version: the revision of its last write if versions are unique, or else etcd's count."""
        return record.mod_revision if self.unique_versions else record.version

    async def expiries_of(self, keys: list[bytes], hold: Hold, deadline: float) -> dict[bytes, int]:
        """Return the expiries of keys, and note their leases for the commit.

        etcd tells the end of a lease only to the second. A new lease for each write would move the expiry each time."""
        expiries = {}
        for key in filter(None, keys):
            records, _ = await self._records([key], hold.timestamp, deadline, keys_only=True)
            for lease in (record.lease for record in records if record.lease):
                expiries[key] = (await self._lease_ends({lease}, hold.timestamp))[lease]
                if isinstance(hold, _Revision):
                    hold.leases[key] = lease, expiries[key]
        return expiries

    async def _lease_ends(self, leases: set[int], timestamp: int) -> Mapping[int, int]:
        """Return when each lease ends.

        The times are cached per revision, so a keep-alive cannot make two scans differ.
        """
        if self._ends_revision != timestamp or len(self._ends) > LEASES_MAX:
            self._ends_revision, self._ends = timestamp, {}
        ends = self._ends  # A scan at another revision may replace the dict meanwhile.
        for lease in leases.difference(ends):
            answer = await self._ask(
                "LeaseTimeToLive", pb.LeaseTimeToLiveRequest(ID=lease), self.deadlines.deadline(None)
            )
            ends[lease] = now_ms() + (answer.TTL + 1) * 1000  # etcd rounds down, and says -1 after the end
        return ends

    # -- writes -------------------------------------------------------------------------------------------------------
    async def _write_group(self, writes: Sequence[Write], expiries: Mapping[bytes, int], deadline: float) -> None:
        await self._write_if([], writes, expiries, deadline)

    async def delete_range(self, low: bytes, high: bytes, timeout_s: Timeout) -> None:
        await self._write_if([], [], {}, self.deadlines.deadline(timeout_s), cleared=[(low, high)])

    async def commit(self, commit: Commit, deadline: float) -> int:
        """Commit with one etcd transaction, on the condition that what was read is as it was in the snapshot."""
        self._check(commit.writes, commit.expiries)
        writes = list(dict(commit.writes).items())
        try:
            conditions = await self._conditions(commit, deadline)
        except PreconditionFailed:
            raise Conflict("etcd was compacted since this transaction began", hint=RUN_AGAIN) from None

        # etcd refuses a put into a range that the same transaction deletes, so only the gaps between puts are deleted.
        put_keys = sorted(key for key, value in writes if value is not None) if commit.cleared else []
        cleared = [gap for low, high in commit.cleared for gap in _gaps(low, high, put_keys)]
        try:
            answer = await self._write_if(
                conditions, writes, commit.expiries, deadline, cleared=cleared, kept_leases=_kept_leases(commit)
            )
        except NotSupported as error:
            if commit.reads and len(writes) <= self.group_keys < len(conditions):
                raise NotSupported(
                    f"{error}; the commit has to check {len(conditions):,} reads",
                    hint='read fewer keys, raise etcd\'s --max-txn-ops, or pass isolation="snapshot" to check no reads',
                ) from None
            raise
        if not answer.succeeded:
            raise _conflict(conditions, answer)
        return 0

    async def _conditions(self, commit: Commit, deadline: float) -> list[pb.Compare]:
        """Return conditions which hold while the transaction's reads are unchanged.

        Under snapshot isolation they cover its writes instead, unless it has read nothing."""
        conditions: list[pb.Compare] = []
        if commit.reads is None:
            keys = [key for key, _ in commit.writes] if commit.has_read else []
        else:
            keys = [key for key in commit.reads.values if key]  # etcd never has the empty key.
            # One condition finds every put into a scanned range. A deleted key leaves no trace, so each key that the
            # range had needs its own.
            for low, high in (read.bounds for read in commit.reads.ranges if not read.is_empty and read.high != OPEN):
                conditions.append(_none_after(low, high, commit.hold))
                keys += await self._keys_in(low, high, commit.hold)

        # Each key must still have the revision that it had in the snapshot, which is 0 for a missing key.
        revisions = dict.fromkeys(keys, 0)
        keys = list(revisions)
        for start in range(0, len(keys), self.group_keys):
            group = keys[start : start + self.group_keys]
            records, _ = await self._records(group, commit.hold.timestamp, deadline, keys_only=True)
            revisions.update((record.key, record.mod_revision) for record in records)
        unchanged = [pb.Compare(key=key, target=pb.Compare.MOD, mod_revision=mod) for key, mod in revisions.items()]
        return unchanged + conditions

    async def write_expecting(
        self, key: bytes, value: bytes | None, expected: int, ttl_ms: int | None, deadline: float
    ) -> int:
        expiries = {} if ttl_ms is None else {key: expiry_after(now_ms(), ttl_ms)}
        self._check([(key, value)], expiries)
        if self.unique_versions:
            condition = pb.Compare(key=key, target=pb.Compare.MOD, mod_revision=expected)
        else:
            condition = pb.Compare(key=key, target=pb.Compare.VERSION, version=expected)
        answer = await self._write_if([condition], [(key, value)], expiries, deadline)
        if not answer.succeeded:
            (record,) = _records_in(answer) or [pb.KeyValue()]  # A missing key has no record, and version 0.
            error = wrong_version(key, self._version(record), expected)
            if self.unique_versions and expected == record.version:
                error.add_note(COUNTED_NOTE)
            raise error
        if value is None:  # The key is missing now.
            return 0
        return answer.header.revision if self.unique_versions else expected + 1

    async def _write_if(
        self,
        conditions: list[pb.Compare],
        writes: Sequence[Write],
        expiries: Mapping[bytes, int],
        deadline: float,
        *,
        cleared: Sequence[KeyRange] = (),
        kept_leases: Mapping[bytes, int] | None = None,
    ) -> pb.TxnResponse:
        """Delete the ranges `cleared` and apply the writes in one etcd transaction, if all conditions hold.

        Otherwise the answer has the current records of the keys that have conditions of their own. A key in
        `kept_leases` is put with that lease.
        """
        deletes = [
            pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=low or OPEN, range_end=high or OPEN))
            for low, high in cleared
            if high != OPEN  # Only the empty key is below that, and etcd would take it for no bound.
        ]

        kept = dict(kept_leases or {})

        async def operation(key: bytes, value: bytes | None) -> pb.RequestOp:
            if value is not None and key in kept:
                return pb.RequestOp(request_put=pb.PutRequest(key=key, value=value, lease=kept[key]))
            return await self._operation(key, value, expiries.get(key), deadline)

        async def attempt() -> Any:
            operations = deletes + [await operation(key, value) for key, value in writes]
            if deletes and len(operations) > self.group_keys:  # The gaps must not count against the limit on writes.
                operations = _nested(operations, self.group_keys - len(conditions))
            request = pb.TxnRequest(
                compare=conditions,
                success=operations,
                failure=[_read(condition.key, keys_only=True) for condition in conditions if not condition.range_end],
            )
            try:
                return await self._members.attempt("Txn", request, deadline, write=True)
            except NotFound as error:  # another client has revoked one of our leases
                self._granted.clear()
                kept.clear()
                raise Again(error) from None
            except NotSupported as error:
                first_key, _ = (writes or cleared)[0]
                what = f"keys: {len(writes):,}, bytes: {request.ByteSize():,}, first key: {first_key[:64]!r}"
                raise NotSupported(f"{error} ({what})", hint=error.hint) from None

        answer: pb.TxnResponse = await self._repeating(attempt, deadline)
        return answer

    async def _operation(
        self, key: bytes, value: bytes | None, expires_ms: int | None, deadline: float
    ) -> pb.RequestOp:
        """Return etcd's operation for one write. A value that has expired already is a delete."""
        if value is None or (expires_ms is not None and expires_ms <= now_ms()):
            return pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key))
        lease = 0 if expires_ms is None else await self._lease(math.ceil(expires_ms / 1000), deadline)
        return pb.RequestOp(request_put=pb.PutRequest(key=key, value=value, lease=lease))

    async def _lease(self, second: int, deadline: float) -> int:
        """Return a lease that ends in this Unix second, or slightly later."""
        if second not in self._granted:
            answer = await self._ask("LeaseGrant", pb.LeaseGrantRequest(TTL=second - now_ms() // 1000), deadline)
            if len(self._granted) >= LEASES_MAX:
                self._granted.clear()
            self._granted[second] = answer.ID
        return self._granted[second]


def _kept_leases(commit: Commit) -> dict[bytes, int]:
    """Return the lease of each key that the commit writes with the expiry that it has."""
    read = commit.hold.leases if isinstance(commit.hold, _Revision) else {}
    return {
        key: lease
        for key, (lease, end_ms) in read.items()
        if key in commit.expiries and abs(commit.expiries[key] - end_ms) <= SAME_EXPIRY_MS
    }


def _gaps(low: bytes, high: bytes, keys: list[bytes]) -> Iterator[KeyRange]:
    """Yield the parts of [low, high) that remain without the sorted `keys`. An empty `high` means no bound."""
    for key in keys[bisect_left(keys, low) : bisect_left(keys, high) if high else len(keys)]:
        if low < key:
            yield low, key
        low = key + b"\0"
    if not high or low < high:
        yield low, high


def _nested(operations: list[pb.RequestOp], room: int) -> list[pb.RequestOp]:
    """Return the operations as nested transactions, for which the enclosing one's conditions leave this much room."""
    if room < 1:
        return operations
    parts = batched(operations, min(room, NESTED_OPERATIONS), strict=False)
    return [pb.RequestOp(request_txn=pb.TxnRequest(success=part)) for part in parts]


def _none_after(low: bytes, high: bytes, hold: Hold) -> pb.Compare:
    """Return the condition that no key of [low, high) was written after `hold`."""
    return pb.Compare(
        key=low or OPEN,
        range_end=high or OPEN,
        target=pb.Compare.MOD,
        result=pb.Compare.LESS,
        mod_revision=hold.timestamp + 1,
    )


def _conflict(conditions: list[pb.Compare], answer: pb.TxnResponse) -> Conflict:
    """Return the error of a commit whose conditions did not hold. It names a key that has changed, or else a range."""
    revisions = {record.key: record.mod_revision for record in _records_in(answer)}
    for condition in conditions:
        if not condition.range_end and revisions.get(condition.key, 0) != condition.mod_revision:
            return conflict_on(condition.key, "{} was written since this transaction began")
    ranges = [condition for condition in conditions if condition.range_end]
    ends = [condition.range_end for condition in ranges]
    first, end = min(condition.key for condition in ranges), None if OPEN in ends else max(ends)
    return Conflict("a range was written since this transaction began", first=first, end=end, hint=RUN_AGAIN)


def _read(key: bytes, **options: Any) -> pb.RequestOp:
    return pb.RequestOp(request_range=pb.RangeRequest(key=key, **options))


def _records_in(answer: pb.TxnResponse) -> list[pb.KeyValue]:
    return [record for response in answer.responses for record in response.response_range.kvs]

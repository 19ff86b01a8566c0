"""The service `TxnKv`: reads and transaction steps as unary calls with plain protobuf fields (txn.proto).

A *step* is a command of a transaction, such as a prewrite or a commit (nokv/cluster/mvcc/requests.py). Its *guard* is a
check that the leader runs immediately before it, and that may refuse it.

Each call becomes the packed commands that `Batch` carries, and takes the same path from the admission on. What this
service adds is distrust of its callers. It checks their timestamps with a coordinator and their keys with the catalog
of families, gives each step a guard (nokv/cluster/mvcc/guards.py), and looks up the outcomes of transactions itself.
Everything runs on the store's event loop.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

from google.protobuf.message_factory import GetMessageClass

from nokv._ext.base.batch import KEY_BYTES_LIMIT
from nokv._ext.cluster.command import WRITE_KEY_MAX, pack_gets, pack_scan, unpack_results
from nokv._ext.cluster.protowire import RegionCommands
from nokv._ext.rpc.metering import TimedReply
from nokv.cluster.keyspace import PLAIN_NAME, Catalog, check_family_name, in_area
from nokv.cluster.mvcc import guards
from nokv.cluster.mvcc.guards import Guard, PrimaryNotFirst, Refused, Undecided
from nokv.cluster.mvcc.locks import Lock, encode_lock
from nokv.cluster.mvcc.requests import (
    CheckStatus,
    CommitLocks,
    Heartbeat,
    Prewrite,
    Resolve,
    RollBack,
    Step,
    decode_answer,
    encode_step,
)
from nokv.cluster.mvcc.steps import Answer, Outcome
from nokv.cluster.mvcc.view import RegionView
from nokv.cluster.raftstore.data.scans import ANSWER_BYTES_MAX
from nokv.cluster.raftstore.request import KvRequest
from nokv.cluster.raftstore.service import txn_wire as wire
from nokv.cluster.raftstore.service.errors import abort, error_to_pb
from nokv.cluster.raftstore.service.reply_buffer import ReplyBuffer
from nokv.cluster.raftstore.store import RegionStore
from nokv.cluster.raftstore.tasks import outcome_of
from nokv.cluster.timestamps import physical_ms
from nokv.errors import Busy, KeyLocked, NoKVError, NotFound, UsageError
from nokv.pb import txn_pb2 as pb
from nokv.rpc.access import client_of
from nokv.rpc.http2.calls import TaskCall
from nokv.rpc.http2.server import Server
from nokv.rpc.latencies import REQUESTS
from nokv.rpc.region import Region

if TYPE_CHECKING:
    from nokv._ext.cluster.command import Result

_SERVICE = pb.DESCRIPTOR.services_by_name["TxnKv"]
_READS = ("KvGet", "KvBatchGet", "KvScan")
_PLAIN_FAMILY_ID = 0
"""The id that `wire.family_id_of` returns for a key outside any named family."""


class ClusterPort(Protocol):
    """The requests that a store makes to regions which any store may lead."""

    async def catalog(self) -> Catalog:
        """Return the newest catalog of families."""
        ...

    async def status(self, lock: Lock, read_ts: int) -> Answer:
        """Return the status of a lock's transaction, after deciding it if its client is dead."""
        ...

    async def parallel_status(self, step: CheckStatus, answer: Answer) -> Answer:
        """Return the status of a parallel commit, whose pending outcome is in the `answer` to `step`."""
        ...

    async def check_keys(self, keys: Sequence[bytes], start_ts: int) -> Answer:
        """Find out whether a transaction has locked all of these keys, without changing anything."""
        ...

    def commit_later(self, keys: Sequence[bytes], start_ts: int, commit_ts: int) -> None:
        """Commit more keys of a committed transaction in the background."""
        ...

    async def lock_owners(self) -> set[int]:
        """Return the start_ts of each transaction that has a lock in any region."""
        ...


class TxnKvService:
    """The `TxnKv` service of one store."""

    name: str = _SERVICE.full_name

    def __init__(self, store: RegionStore, cluster: ClusterPort) -> None:
        self._store = store
        self._cluster = cluster
        # A cache of the ids in the catalog. It may hold dropped families, whose keys the regions refuse.
        self._family_ids = {_PLAIN_FAMILY_ID}

    def register(self, server: Server) -> None:
        for method in _SERVICE.methods:
            response_type = GetMessageClass(method.output_type)
            is_read = method.name in _READS
            server.add_method(
                f"/{self.name}/{method.name}",
                partial(self._serve_read if is_read else self._serve, method.name, response_type),
                response_streaming=is_read,  # On the wire, a stream of one message is a unary response.
                deserialize=GetMessageClass(method.input_type).FromString,
                serialize=response_type.SerializeToString,
            )

    async def _serve(self, method: str, response_type: Any, request: Any, call: TaskCall) -> Any:
        """Return the response. A caller's mistake becomes a status, and any other error a `region_error`."""
        stream = ReplyBuffer()  # It stands for the caller inside the store. The answers do not pass through it.
        stream.client = client_of(call)
        try:
            handler = getattr(_TxnCall(self._store, self._cluster, self._family_ids, stream), method)
            return await handler(request)
        except (UsageError, NotFound) as error:
            await abort(call, error)
        except NoKVError as error:
            return response_type(region_error=error_to_pb(error))

    async def _serve_read(self, method: str, response_type: Any, request: Any, call: TaskCall) -> None:
        async with call.connection.read_slots:
            await call.write(await self._serve(method, response_type, request, call))


class _TxnCall:
    """One call of the service. Each public method takes a request, and returns the response or raises a NoKVError."""

    def __init__(self, store: RegionStore, cluster: ClusterPort, family_ids: set[int], stream: ReplyBuffer) -> None:
        self._store = store
        self._cluster = cluster
        self._family_ids = family_ids
        self._stream = stream

    # -- reads --------------------------------------------------------------------------------------------------------
    async def KvGet(self, request: pb.KvGetRequest) -> pb.KvGetResponse:
        await self._check_keys([request.key], KEY_BYTES_LIMIT)
        (result,) = await self._read(request, pack_gets([request.key]))
        return pb.KvGetResponse(**wire.result_fields(result))

    async def KvBatchGet(self, request: pb.KvBatchGetRequest) -> pb.KvBatchGetResponse:
        wire.check_count("keys", request.keys, 1, wire.KEYS_MAX)
        keys = list(request.keys)
        await self._check_keys(keys, KEY_BYTES_LIMIT)
        results = await self._read(request, pack_gets(keys))
        return pb.KvBatchGetResponse(results=map(wire.result_fields, results), more=len(results) < len(keys))

    async def KvScan(self, request: pb.KvScanRequest) -> pb.KvScanResponse:
        in_family = in_area(request.start_key)
        if in_family:
            await self._check_keys([request.start_key], KEY_BYTES_LIMIT)
        region = self._region_of(request)
        low, high = wire.scan_bounds(request, region)
        if high and low == high:
            return pb.KvScanResponse()
        limit = min(request.limit or wire.KEYS_MAX, wire.KEYS_MAX)
        commands = pack_scan(low, high, limit, reverse=request.reverse, keys_only=request.keys_only, families=in_family)
        (result,) = await self._read(request, commands)
        if not isinstance(result, tuple):  # The scan has met a lock.
            return pb.KvScanResponse(**wire.result_fields(result))
        pairs, more = result
        stopped_at = None
        if more or len(pairs) == limit:
            stopped_at, _ = pairs[-1]
        resume_key = wire.resume_key(low, high, region, stopped_at, reverse=request.reverse)
        response = pb.KvScanResponse(more=resume_key is not None, resume_key=resume_key)
        for key, value in pairs:
            response.pairs.add(key=key, value=value)
        return response

    async def KvFamily(self, request: pb.KvFamilyRequest) -> pb.KvFamilyResponse:
        if request.name in ("", PLAIN_NAME):
            return pb.KvFamilyResponse()
        check_family_name(request.name)
        catalog = await self._catalog()
        return pb.KvFamilyResponse(prefix=catalog.find(request.name).prefix)

    # -- the caller's own transaction ---------------------------------------------------------------------------------
    async def KvPrewrite(self, request: pb.KvPrewriteRequest) -> pb.KvPrewriteResponse:
        mutations = wire.mutations_of(request.mutations)
        if not request.HasField("primary_key"):
            raise UsageError("primary_key is missing", hint="name the same written key in all prewrites")
        # Locks with an invalid primary key could never be resolved.
        await self._check_keys([request.primary_key, *(key for key, _ in mutations)])
        now_ms = physical_ms(await self._check_timestamps(request))
        step = Prewrite(
            request.start_ts,
            mutations,
            primary=request.primary_key,
            lock_ttl_ms=wire.lock_ttl_ms(request, now_ms),
            expiries=wire.expiries_of(request.mutations, now_ms),
        )
        answer = await self._step(request, step, partial(guards.guard_prewrite, step))
        return pb.KvPrewriteResponse(error=wire.txn_error(answer))

    async def KvCommit(self, request: pb.KvCommitRequest) -> pb.KvCommitResponse:
        wire.check_count("keys", request.keys, 1, wire.KEYS_MAX)
        wire.check_count("other_keys", request.other_keys, 0, wire.OTHER_KEYS_MAX)
        start_ts, commit_ts = request.start_ts, request.commit_ts
        if commit_ts <= start_ts:
            raise UsageError(f"commit_ts {commit_ts} is not after start_ts {start_ts}", hint=wire.TIMESTAMP_HINT)
        keys = list(request.keys)
        others = sorted(set(request.other_keys).difference(keys))
        await self._check_keys(keys + others)
        await self._check_timestamps(request, commit_ts=commit_ts)

        # The request does not say which key is the primary. If it is not the first, the guard names it.
        try:
            answer = await self._commit(request, keys, others)
        except PrimaryNotFirst as misplaced:
            keys.remove(misplaced.primary)
            answer = await self._commit(request, [misplaced.primary, *keys], others)
        if answer.outcome is not Outcome.DONE:
            return pb.KvCommitResponse(error=wire.txn_error(answer))
        if others:
            self._cluster.commit_later(others, start_ts, answer.ts)
        return pb.KvCommitResponse(commit_ts=answer.ts)

    async def _commit(self, request: pb.KvCommitRequest, keys: list[bytes], others: list[bytes]) -> Answer:
        # The transaction may have locks that its caller does not name, so only locks/outcomes.py removes the outcome.
        step = CommitLocks(
            request.start_ts, wire.without_values(keys), commit_ts=request.commit_ts, records_outcome=True
        )
        guard = partial(guards.guard_commit, step)
        if others:
            guard = partial(guards.guard_whole_commit, step, await self._cluster.check_keys(others, request.start_ts))
        return await self._finish(request, step, guard, request.commit_ts)

    async def KvBatchRollback(self, request: pb.KvBatchRollbackRequest) -> pb.KvBatchRollbackResponse:
        wire.check_count("keys", request.keys, 1, wire.KEYS_MAX)
        await self._check_keys(request.keys)
        await self._check_timestamps(request)
        step = RollBack(request.start_ts, wire.without_values(request.keys))
        answer = await self._finish(request, step, partial(guards.guard_finish, step), commit_ts=0)
        return pb.KvBatchRollbackResponse(error=wire.txn_error(answer, Outcome.ROLLED_BACK))

    async def KvTxnHeartBeat(self, request: pb.KvTxnHeartBeatRequest) -> pb.KvTxnHeartBeatResponse:
        await self._check_keys([request.primary_key])
        now_ms = physical_ms(await self._check_timestamps(request))
        step = Heartbeat(request.start_ts, [(request.primary_key, None)], lock_ttl_ms=wire.lock_ttl_ms(request, now_ms))
        answer = await self._step(request, step, partial(guards.guard_primary, step))
        if answer.outcome is not Outcome.DONE:
            return pb.KvTxnHeartBeatResponse(error=wire.txn_error(answer))
        lock_ttl_ms = answer.ts  # See `Outcome.DONE`.
        return pb.KvTxnHeartBeatResponse(expires_at_ms=physical_ms(request.start_ts) + lock_ttl_ms)

    async def _finish(
        self, request: Any, step: Step, guard: Callable[[bytes | None, RegionView], None], commit_ts: int
    ) -> Answer:
        """Run a commit, or a rollback if `commit_ts` is 0, unless that contradicts the outcome at the primary key.

        The first argument of `guard` is a primary key that is known to have this outcome, or None if none is known.
        """
        # 1. The guard lets the step run if it includes the primary key, and so decides the transaction itself.
        try:
            return await self._step(request, step, partial(guard, None))
        except Undecided as undecided:
            key = undecided.key
            lock = undecided.lock

        # 2. Otherwise the primary key must have been decided, and in the same way.
        status = await self._cluster.status(lock, 0)
        if status.outcome is Outcome.ALIVE:
            return Answer(Outcome.ALIVE, key=key, lock=encode_lock(lock))
        if _commit_ts_of(status) != commit_ts:
            return status

        # 3. Run the step again, and tell the guard that this primary key agrees.
        if isinstance(step, CommitLocks):
            step = replace(step, records_outcome=False)  # The primary key has the outcome already.
        answer = await self._step(request, step, partial(guard, lock.primary))
        if answer.outcome is Outcome.TOO_EARLY:
            raise UsageError(
                f"the transaction has committed at a timestamp from before the prewrite of {answer.key[:64]!r}",
                hint="KvResolveLock commits that key at a later one; other_keys prevents this mistake",
            )
        return answer

    # -- any transaction ----------------------------------------------------------------------------------------------
    async def KvCheckTxnStatus(self, request: pb.KvCheckTxnStatusRequest) -> pb.KvCheckTxnStatusResponse:
        await self._check_keys([request.primary_key])
        step = CheckStatus(
            request.start_ts,
            [(request.primary_key, None)],
            now_ts=await self._check_timestamps(request, reader_ts=request.reader_ts),
            reader_ts=request.reader_ts,
            lock_expired=request.rollback_if_missing,
        )
        status = await self._step(request, step, partial(guards.guard_primary, step))
        if status.lock:  # It is a pending outcome: the other keys of a parallel commit decide.
            status = await self._cluster.parallel_status(step, status)
        return pb.KvCheckTxnStatusResponse(status=wire.txn_status(status))

    async def KvResolveLock(self, request: pb.KvResolveLockRequest) -> pb.KvResolveLockResponse:
        await self._check_keys([request.key], KEY_BYTES_LIMIT)
        await self._check_timestamps(request, reader_ts=request.reader_ts)
        first = [request.key] if 0 < len(request.key) <= WRITE_KEY_MAX else []  # A range lock may block a longer key.
        step = Resolve(request.start_ts, wire.without_values(first), commit_ts=0)
        guard = partial(guards.guard_resolve, step, self._region_of(request))
        try:
            await self._step(request, step, partial(guard, None))  # This passes its guard only if there is no lock.
            return pb.KvResolveLockResponse()
        except Undecided as undecided:
            lock = undecided.lock
        status = await self._cluster.status(lock, request.reader_ts)
        response = pb.KvResolveLockResponse(status=wire.txn_status(status))
        if status.outcome is not Outcome.ALIVE:
            step = replace(step, commit_ts=_commit_ts_of(status))
            answer = await self._step(request, step, partial(guard, lock.primary))
            response.resolved = answer.ts  # The answer to a Resolve has the number of finished locks here.
        return response

    # -- checks -------------------------------------------------------------------------------------------------------
    async def _check_keys(self, keys: Sequence[bytes], bytes_max: int = WRITE_KEY_MAX) -> None:
        """Refuse keys that are too long, internal, or under a prefix that a later family would get."""
        wire.check_key_size(max(keys, key=len), bytes_max)
        family_ids = set(map(wire.family_id_of, keys))
        if family_ids <= self._family_ids:
            return
        catalog = await self._catalog()
        self._family_ids.clear()
        self._family_ids.update([_PLAIN_FAMILY_ID], catalog.ids.values())
        if unknown := family_ids - self._family_ids:
            raise NotFound(f"there is no family with the id {min(unknown)}", hint="KvFamily returns a family's prefix")

    async def _catalog(self) -> Catalog:
        try:
            return await self._cluster.catalog()
        except KeyLocked:
            raise Busy("a family is being created or dropped") from None

    async def _check_timestamps(self, request: Any, **optional: int) -> int:
        """Return a new timestamp. Refuse the request's `start_ts`, or one of the others, if it is later than that.

        A timestamp from the future would move the region's time ahead, and hide later writes from readers. The new
        timestamp also dates the locks of a prewrite, so a `commit_ts` that was taken before the prewrite is refused.
        """
        timestamps = {field: timestamp for field, timestamp in optional.items() if timestamp}
        timestamps["start_ts"] = request.start_ts
        for field, timestamp in timestamps.items():
            wire.check_timestamp(field, timestamp)
        self._region_of(request)  # A store that is not the leader says so at once.
        gate = self._store.timestamps.gate
        assert gate is not None
        calls_before = gate.calls
        await outcome_of(lambda done: gate.wait(partial(done, None, None)))
        if gate.answered <= calls_before:  # The gate also ends the wait when the coordinator is unreachable.
            raise Busy("no coordinator answers, so this store cannot check the timestamp")
        now_ts = self._store.timestamps.newest
        for field, timestamp in timestamps.items():
            if timestamp > now_ts:
                raise UsageError(f"the {field} {timestamp} is in the future of this cluster", hint=wire.TIMESTAMP_HINT)
        return now_ts

    def _region_of(self, request: Any) -> Region:
        """Return the region of the request's context, or raise the error that redirects the caller."""
        group = wire.group_of(request.context)
        return self._store.router.check(group.region_id, group.store_id, group).region

    # -- into the store -----------------------------------------------------------------------------------------------
    async def _read(self, request: Any, commands: bytes) -> list[Result]:
        wire.check_count("ignored_locks", request.ignored_locks, 0, wire.IGNORED_LOCKS_MAX)
        if request.read_ts:
            wire.check_timestamp("read_ts", request.read_ts)  # The admission refuses one from the future.
        group = wire.group_of(request.context, commands)
        group.read_ts = request.read_ts
        group.passing = tuple(request.ignored_locks)
        group.answer_bytes_max = ANSWER_BYTES_MAX
        return unpack_results(await self._submit(group, None))

    async def _step(self, request: Any, step: Step, guard: Guard) -> Answer:
        """Submit a step, and return its answer, or the one with which its guard has refused it."""
        group = wire.group_of(request.context, encode_step(step))
        group.write = True
        try:
            return decode_answer(await self._submit(group, guard))
        except Refused as refused:
            return refused.answer

    async def _submit(self, group: RegionCommands, guard: Guard | None) -> bytes:
        def start(done: Callable[[NoKVError | None, Any], None]) -> None:
            def reply(_request: KvRequest, error: NoKVError | None, results: bytes, _commit_ts: int) -> None:
                done(error, results)

            timed_reply = TimedReply(reply, self._store.meter, REQUESTS, group, self._stream.client)
            self._store.admission.submit(group, timed_reply, self._stream, guard)

        results: bytes = await outcome_of(start)
        return results


def _commit_ts_of(status: Answer) -> int:
    return status.ts if status.outcome is Outcome.COMMITTED else 0

"""Places the fence of a declared family, which keeps clients with an older declaration from writing to it.

nokv/cluster/mvcc/fences.py has the stores' side, and docs/internals/transactions.md the whole protocol.
"""

from collections.abc import Callable
from functools import partial

from nokv.client.routing.attempt import Again
from nokv.client.routing.routes import Route
from nokv.client.routing.sender import Sender
from nokv.client.txn.oracle import UNREAD_MS, Oracle
from nokv.client.txn.steps import Steps
from nokv.client.txn.waves import TimeLimit
from nokv.cluster.keyspace import KeyRange
from nokv.cluster.mvcc.locks import decode_lock
from nokv.cluster.mvcc.requests import CheckLocks, Fence, Step
from nokv.cluster.mvcc.steps import Mutation, Outcome
from nokv.errors import DeadlineExceeded, KeyLocked, NotTrusted, PreconditionFailed, Unavailable
from nokv.pb import coordinator_pb2, meta_pb2


async def fence(sender: Sender, oracle: Oracle, steps: Steps, family: KeyRange, deadline: float) -> None:
    """See `ClusterBackend.fence`. `family` has the raw bounds of the family."""
    await sender.deadlines.on_loop()
    limit = TimeLimit(sender.deadlines, deadline)
    await check_can_fence(sender, limit.deadline)

    # 1. Raise the fence in every region. From then on, no stale transaction gets a new lock.
    await raise_fence(sender, oracle, steps, family, limit)

    # 2. Wait for the locks that such transactions have already. They all began before this timestamp. The locks of
    # later transactions do not count, so busy writers cannot prolong the wait.
    before_ts = await oracle.timestamp(limit.deadline, UNREAD_MS)
    await _walk(sender, steps, family, partial(CheckLocks, before_ts), limit)


async def raise_fence(sender: Sender, oracle: Oracle, steps: Steps, family: KeyRange, limit: TimeLimit) -> None:
    """Give each region of the family a fence at a new timestamp."""
    fence_ts = await oracle.timestamp(limit.deadline, UNREAD_MS)
    await _walk(sender, steps, family, partial(Fence, fence_ts), limit)


async def _walk(
    sender: Sender, steps: Steps, keys: KeyRange, step_for: Callable[[list[Mutation]], Step], limit: TimeLimit
) -> None:
    """Send a step for each region's part of `keys`, in key order. Each part has the whole timeout.

    A part gets it again if one lock has taken the place of another meanwhile, because the locks that count only end.
    """
    low, high = keys
    locks_met: set[tuple[bytes, int]] = set()

    async def send(route: Route) -> bytes:
        """Send the step for the keys from `low` on, and return the key at which to go on."""
        end = min(route.region.end_key or high, high)
        try:
            answer = await steps.ask(route, step_for([(low, end)]), limit.deadline)
        except Again as again:
            if isinstance(again.cause, KeyLocked):
                locks_met.add(_identity(again.cause))
            raise
        return answer.key if answer.outcome is Outcome.ALIVE else end

    while low < high:
        try:
            low = await sender.at(low, send, limit.deadline)
        except KeyLocked:
            if len(locks_met) <= 1:
                raise
        locks_met.clear()
        limit.renew()


def _identity(error: KeyLocked) -> tuple[bytes, int]:
    """Return the key and the start_ts of a lock. Its other fields change with each heartbeat."""
    assert isinstance(error.lock, tuple)
    key, record = error.lock
    return key, decode_lock(record).start_ts


async def check_can_fence(sender: Sender, deadline: float) -> None:
    """See `ClusterBackend.check_can_fence`."""
    deadlines = sender.deadlines
    await deadlines.on_loop()
    backoff = deadlines.backoff()
    while True:
        try:
            stores = await sender.control.stores(deadlines.left(deadline))
        except NotTrusted:
            raise
        except Unavailable as error:
            await deadlines.pause(backoff, deadline, error)
            continue

        unknown_id = _store_of_unknown_release(stores)
        if unknown_id is None:
            return
        # A coordinator that has just started learns the releases from the next heartbeats.
        refusal = PreconditionFailed(
            f"a family cannot be declared now, because it is not known which release store {unknown_id} runs",
            hint="start that store, or remove it from the cluster",
        )
        try:
            await deadlines.pause(backoff, deadline, refusal)
        except DeadlineExceeded:
            raise refusal from None


def _store_of_unknown_release(stores: list[coordinator_pb2.StoreView]) -> int | None:
    """Return the id of a store that has sent no heartbeat, or None. Raise if a store cannot read a fence.

    The releases that can read fences are exactly those that name themselves in a heartbeat.
    """
    members = [view for view in stores if view.store.state != meta_pb2.STORE_STATE_TOMBSTONE]
    for view in members:
        if view.HasField("stats") and not view.stats.version:
            raise PreconditionFailed(
                f"a family cannot be declared while store {view.store.store_id} or a coordinator runs release 0.10.0",
                hint="finish the upgrade of the cluster; `nokv upgrade status` shows the release of each process",
            )
    return next((view.store.store_id for view in members if not view.HasField("stats")), None)

"""Checks and starts the operations that a coordinator sends to this store, and records their outcomes.

Before an operation runs, it is checked against its deadline, the coordinator's era, the burst limit, the cooldown and
the operations seen before. Each one is either applied, or counted and reported with the reason why it was not. The next
heartbeat carries the outcomes back. The callbacks given to `OperationRunner` do the actual work. Everything runs on one
thread, and all times come from the given clock.
"""

from collections import OrderedDict
from collections.abc import Callable, Sequence

from nokv.cluster.control import OperationOutcome, StoreOperation
from nokv.cluster.raftstore.plans.membership import MembersMissing
from nokv.env import Clock
from nokv.errors import Busy, EpochNotMatch, NoKVError, Unavailable

CHANGES = ("add-learner", "promote", "swap-voters", "remove-peer")
"""The operations that change the members of a region. They finish asynchronously."""
SEEN_MAX = 4096
"""Maximum number of remembered operations, and of regions in their cooldown. The oldest is forgotten first."""
OUTCOMES_MAX = 1024
OUTCOMES = ("applied", "refused", "expired", "throttled", "stale", "unknown", "duplicate", "unreported")


class OperationRunner:
    """Runs the operations that arrive in the answers to heartbeats.

    At most `burst` leader transfers start within `window_ms`, and two transfers of one region are at least
    `cooldown_ms` apart. `change(operation, done)` begins one of CHANGES and calls `done(error)` when it has ended.
    """

    def __init__(
        self,
        transfer_leader: Callable[[int, int, str], None],
        clock: Clock,
        *,
        change: Callable[[StoreOperation, Callable[[NoKVError | None], None]], None] | None = None,
        burst: int = 32,
        window_ms: int = 1_000,
        cooldown_ms: int = 2_000,
    ) -> None:
        self.on_end: Callable[[], None] = lambda: None
        """Called when a membership change has ended and its outcome can be reported."""
        self._transfer_leader = transfer_leader
        self._change = change
        self._clock = clock
        self._burst = burst
        self._window_ns = window_ms * 1_000_000
        self._cooldown_ns = cooldown_ms * 1_000_000
        self._window_start_ns = 0
        self._started = 0  # the number of leader transfers in the current window
        self._era = 0  # the newest era seen; an era is the period in which one coordinator holds the lease
        self._seen: OrderedDict[int, None] = OrderedDict()
        self._cooldown_until_ns: OrderedDict[int, int] = OrderedDict()  # by region, for leader transfers
        self._outcomes: list[OperationOutcome] = []
        self.counts = dict.fromkeys(OUTCOMES, 0)
        self.last_refusal = ""

    def run(self, operations: Sequence[StoreOperation]) -> None:
        """Run the operations from a heartbeat's answer. A refusal is recorded as an outcome, and is never raised."""
        for operation in operations:
            if operation.operation_id in self._seen:  # the coordinator resends it until it learns the outcome
                self.counts["duplicate"] += 1
                continue
            self._seen[operation.operation_id] = None
            if len(self._seen) > SEEN_MAX:
                self._seen.popitem(last=False)
            try:
                outcome, detail = self._run(operation)
            except MembersMissing as error:  # this is temporary, and the operation is resent until its deadline
                del self._seen[operation.operation_id]
                self.last_refusal = str(error)
                continue
            if outcome:
                self._ended(operation, outcome, detail)

    def _ended(self, operation: StoreOperation, outcome: str, detail: str) -> None:
        self.counts[outcome] += 1
        if detail:
            self.last_refusal = detail
        self._report(OperationOutcome(operation.operation_id, outcome, detail))

    def _changed(self, operation: StoreOperation, error: NoKVError | None) -> None:
        """Record the end of a membership change.

        After a temporary error, such as a learner that is still receiving its data, no outcome is recorded. The change
        is then tried again when the coordinator resends the operation.
        """
        if isinstance(error, (MembersMissing, Busy, EpochNotMatch, Unavailable)):
            self._seen.pop(operation.operation_id, None)
            self.last_refusal = str(error)
            return
        self._ended(operation, "applied" if error is None else "refused", "" if error is None else str(error))
        self.on_end()

    def _run(self, operation: StoreOperation) -> tuple[str, str]:
        """Start an operation and return (outcome, detail). The outcome is "" if the operation is still running."""
        now = self._clock.monotonic_ns()

        # 1. Refuse an operation of a former leaseholder, or one that comes too late.
        if operation.era:
            if operation.era < self._era:
                return "stale", f"era {operation.era} is over: era {self._era} schedules"
            self._era = operation.era
        if operation.deadline_ms and self._clock.time_ms() >= operation.deadline_ms:
            return "expired", f"operation {operation.operation_id} came after its deadline"

        # 2. Begin a change of the members, whose outcome `_changed` records later.
        if operation.kind in CHANGES and self._change is not None:
            self._change(operation, lambda error: self._changed(operation, error))
            return "", ""
        if operation.kind != "transfer-leader":
            return "unknown", f"this store knows no operation {operation.kind!r}"

        # 3. Transfer the leadership, within the limits for the region and for the store.
        if self._cooldown_until_ns.get(operation.region_id, 0) > now:
            return "throttled", f"region {operation.region_id} has just moved its leader"
        if now - self._window_start_ns >= self._window_ns:
            self._window_start_ns, self._started = now, 0
        if self._started >= self._burst:
            return "throttled", f"more than {self._burst} operations at once"
        try:
            self._transfer_leader(
                operation.region_id, operation.target_peer_id, f"the coordinator asked: {operation.reason}"
            )
        except MembersMissing:
            raise
        except NoKVError as error:
            return "refused", str(error)
        self._started += 1
        self._cooldown_until_ns[operation.region_id] = now + self._cooldown_ns
        self._cooldown_until_ns.move_to_end(operation.region_id)
        if len(self._cooldown_until_ns) > SEEN_MAX:
            self._cooldown_until_ns.popitem(last=False)
        return "applied", ""

    # -- for the next heartbeat ---------------------------------------------------------------------------------------
    def outcomes(self) -> list[OperationOutcome]:
        """Return the outcomes that are not reported yet. Call `reported` once a coordinator has received them."""
        return list(self._outcomes)

    def reported(self, count: int) -> None:
        """Forget the oldest `count` outcomes, which a coordinator has received."""
        del self._outcomes[:count]

    def _report(self, outcome: OperationOutcome) -> None:
        self._outcomes.append(outcome)
        # Heartbeats have failed for a long time. The coordinator will notice when the operation's deadline passes.
        if len(self._outcomes) > OUTCOMES_MAX:
            del self._outcomes[0]
            self.counts["unreported"] += 1

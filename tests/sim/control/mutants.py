"""Planted bugs for the control plane. The simulator must find each one, which proves its checks.

A mutant replaces a few functions of the product while one schedule runs. Each breaks one rule on which the lease, the
allocators, the log or the tail depend. Two rules have no mutant here, because a second safeguard hides the bug:

- A fence from an era that is not open is refused. The holder's own clock stops it first. The rule is tested in
  tests/unit/cluster/metaroot/test_state.py.
- A barrier asks a quorum. A leader also steps down within an election timeout. The Raft simulator plants this bug.
"""

from collections.abc import AsyncIterator, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from nokv.cluster.coordinator import lease as lease_module
from nokv.cluster.coordinator.follower import LogFollower
from nokv.cluster.coordinator.id_alloc import IdAllocator
from nokv.cluster.coordinator.lease import LeaseCompetitor, LeaseStep
from nokv.cluster.coordinator.tso import TsoAllocator
from nokv.cluster.metaroot.client import RootClient, TailUpdate
from nokv.cluster.metaroot.events import LeaseGranted, LeaseSealed, RootEvent
from nokv.cluster.metaroot.machine import RootMachine
from nokv.cluster.metaroot.node import RootNode
from nokv.cluster.metaroot.ports import Appended
from nokv.cluster.metaroot.service import RootService
from nokv.cluster.metaroot.state import RootState
from nokv.cluster.metaroot.wire import Checkpoint, RootBatch, encode_batch
from nokv.cluster.multiraft.membership import driver as membership_module
from nokv.cluster.multiraft.membership.decide import Judgement, LocalMember, Report, Verdict
from nokv.cluster.multiraft.raftlog import RaftLog
from nokv.rpc.callers import Failover
from nokv.rpc.cluster import ClusterId

Patch = tuple[Any, str, Callable[[Any], Any]]
"""(owner, attribute, a function that builds the replacement from the original)."""


def _serve_past_deadline(original: Any) -> Any:
    """The holder trusts its copy of the log and ignores its clock, so after a pause it serves a sealed era."""

    def serving(self: LeaseCompetitor, now_ns: int) -> int:
        lease = self._mine()
        served = lease is not None and lease.confirmed and not lease.released and not self._released
        return self._era if served and lease is not None and lease.era == self._era else 0

    return serving


def _grant_without_seal(original: Any) -> Any:
    def decide(self: LeaseCompetitor, now_ns: int, now_ms: int, **starts: int) -> LeaseStep | None:
        step: LeaseStep | None = original(self, now_ns, now_ms, **starts)
        if step is None:
            return None
        return replace(step, events=tuple(event for event in step.events if not isinstance(event, LeaseSealed)))

    return decide


def _grant_over_open_era(original: Any) -> Any:
    def granted(self: RootState, event: LeaseGranted, revision: int) -> bool:
        if self.lease is not None and self.lease.era != event.era:
            self.lease = None
        return bool(original(self, event, revision))

    return granted


def _extend_before_append(original: Any) -> Any:
    def next_fence(self: Any, *arguments: int, **options: bool) -> int | None:
        fence: int | None = original(self, *arguments, **options)
        if fence is not None:
            self.extend(fence)
        return fence

    return next_fence


def _take_beyond_fence(original: Any) -> Any:
    def take(self: IdAllocator, count: int) -> int | None:
        first = self.next
        self.next += count
        return first

    return take


def _begin_anywhere(original: Any) -> Any:
    """A successor ignores the frontier of its predecessor."""

    def begin(self: IdAllocator, frontier: int) -> None:
        self._fence = 0

    return begin


def _expiry_by_wall_clock(original: Any) -> Any:
    def decide(self: LeaseCompetitor, now_ns: int, now_ms: int, **starts: int) -> LeaseStep | None:
        lease = self.view.lease if self.view is not None else None
        if lease is not None and self._mine() is None and now_ms >= lease.lease_until_ms:
            self._seen_at_ns = now_ns - 10 * lease_module.takeover_ns(lease.lease_ttl_ms)
        step: LeaseStep | None = original(self, now_ns, now_ms, **starts)
        return step

    return decide


def _take_over_early(original: Any) -> Any:
    def takeover_ns(ttl_ms: int) -> int:
        return ttl_ms * 500_000

    return takeover_ns


def _forgetful_tail(original: Any) -> Any:
    """A subscriber occasionally forgets its token, and accepts whatever the next replica has."""

    async def tail(self: RootClient, from_revision: int = 0, *, silence_s: float = 2.0) -> AsyncIterator[TailUpdate]:
        while True:
            inner = original(self, 0, silence_s=silence_s)
            left = 20
            async for update in inner:
                yield update
                left -= 1
                if not left:
                    break
            await inner.aclose()

    return tail


def _tail_skips_after_state(original: Any) -> Any:
    """The first event after a state is left out."""

    async def tail(self: RootService, request: Any, context: Any) -> AsyncIterator[Any]:
        after_state = False
        async for response in original(self, request, context):
            if after_state and response.events:
                del response.events[0]
                after_state = False
            after_state = after_state or response.outcome != "advance"
            yield response

    return tail


def _stale_view(original: Any) -> Any:
    async def ensure(self: LogFollower, freshness: object, **options: object) -> None:
        self.reads_served += 1

    return ensure


def _acknowledge_when_proposed(original: Any) -> Any:
    async def append(
        self: RootNode,
        events: Sequence[RootEvent],
        *,
        expected_revision: int = 0,
        author: str = "",
        time_ms: int = 0,
    ) -> Appended:
        self._check_leads()
        if not self.machine.state.validate(events, expected_revision=expected_revision):
            return Appended([], self.machine.state.summary())
        self._request_id += 1
        batch = RootBatch(self.node_id, self._request_id, list(events), expected_revision, time_ms, author)
        assert self.group is not None
        self.group.propose(encode_batch(batch))
        return Appended([], self.machine.state.summary())

    return append


def _log_not_synced(original: Any) -> Any:
    return lambda self: None


def _ask_only_the_first(original: Any) -> Any:
    """A client asks only its first server and the leader that this one names, so a stopped one hides the others."""

    def order(self: Failover) -> list[str]:
        return self.addresses[:1]

    return order


def _restore_forgets_changes(original: Any) -> Any:
    """Restoring a checkpoint or a snapshot loses the planned changes."""

    def restore(self: RootMachine, checkpoint: Checkpoint) -> None:
        original(self, checkpoint)
        self.state.pending.clear()

    return restore


def _forgetful_members_vote(original: Any) -> Any:
    """A member on an empty or an older disk takes part as if nothing had happened."""

    def judge(me: LocalMember, reports: Sequence[Report], others: Collection[int]) -> Judgement:
        found: Judgement = original(me, reports, others)
        if found.verdict is not Verdict.REJOIN:
            return found
        return Judgement(Verdict.RUN if me.last_index else Verdict.FOUND)

    return judge


def _strangers_are_served(original: Any) -> Any:
    def refusal(self: ClusterId, theirs: str) -> str:
        return ""

    return refusal


def _moves_are_not_told(original: Any) -> Any:
    """Each process keeps using the member addresses that it was started with."""

    def addresses(self: RootNode, node_id: int) -> list[str]:
        return [self.configured[node_id]] if node_id in self.configured else []

    return addresses


CONTROL_MUTANTS: dict[str, tuple[Patch, ...]] = {
    "serve_past_deadline": ((LeaseCompetitor, "serving", _serve_past_deadline),),
    "grant_without_seal": (
        (LeaseCompetitor, "decide", _grant_without_seal),
        (RootState, "_granted", _grant_over_open_era),
    ),
    "extend_ids_before_append": ((IdAllocator, "next_fence", _extend_before_append),),
    "extend_tso_before_append": ((TsoAllocator, "next_fence", _extend_before_append),),
    "take_beyond_fence": ((IdAllocator, "take", _take_beyond_fence),),
    "begin_below_frontier": ((IdAllocator, "begin", _begin_anywhere),),
    "expiry_by_wall_clock": ((LeaseCompetitor, "decide", _expiry_by_wall_clock),),
    "take_over_early": ((lease_module, "takeover_ns", _take_over_early),),
    "token_goes_back": ((RootClient, "tail", _forgetful_tail),),
    "tail_skips_after_state": ((RootService, "Tail", _tail_skips_after_state),),
    "stale_view": ((LogFollower, "ensure", _stale_view),),
    "acknowledge_when_proposed": ((RootNode, "append", _acknowledge_when_proposed),),
    "log_not_synced": ((RaftLog, "sync", _log_not_synced),),
    "ask_only_the_first": ((Failover, "_order", _ask_only_the_first),),
    "restore_forgets_changes": ((RootMachine, "restore", _restore_forgets_changes),),
    "forgetful_members_vote": ((membership_module, "judge", _forgetful_members_vote),),
    "strangers_are_served": ((ClusterId, "refusal", _strangers_are_served),),
    "moves_are_not_told": ((RootNode, "addresses", _moves_are_not_told),),
}


@contextmanager
def planted(name: str, mutants: Mapping[str, tuple[Patch, ...]] = CONTROL_MUTANTS) -> Iterator[None]:
    """Plant the named bug during the block. An empty name leaves the product unchanged."""
    patches = mutants[name] if name else ()
    before = [(owner, attribute, owner.__dict__[attribute]) for owner, attribute, _ in patches]
    try:
        for owner, attribute, make in patches:
            setattr(owner, attribute, make(owner.__dict__[attribute]))
        yield
    finally:
        for owner, attribute, original in before:
            setattr(owner, attribute, original)

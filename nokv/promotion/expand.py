"""`nokv migrate expand` adds replicas to a region, one after the other.

The leader adds each target as a learner and streams a snapshot to it. When the targets have installed their snapshots
and caught up, they become voters by the steps of `maintenance/move.py`, and both sides must report that. A target that
dies before it votes does no harm, because the quorum never depended on it. A large promoted directory goes in parts
(parts.py).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from typing import NoReturn, TypeVar

from nokv.control_clients.blocking import AdminClient
from nokv.control_clients.store import RegionStatus
from nokv.errors import NotTrusted, PreconditionFailed, Unavailable, UsageError
from nokv.maintenance.leader import Waiter, leader_soon, with_leader
from nokv.maintenance.meter import CopyMeter, ShowProgress
from nokv.maintenance.move import check_room, take_next_step
from nokv.promotion.checkpoint import Rollout
from nokv.promotion.parts import PART_BYTES, Parts, progress, targets_in
from nokv.promotion.reports import Member, TargetOutcome, membership
from nokv.promotion.rollout import RolloutLog, Target, checked_status, disagree, format_target
from nokv.region import PeerRole, Region
from nokv.rpc.tls import Tls

__all__ = ["ExpandResult", "expand"]

_T = TypeVar("_T")

Say = Callable[[str], None]


def _silent(_line: str) -> None:
    pass


@dataclass(slots=True)
class ExpandResult:
    region_id: int
    targets: list[TargetOutcome] = field(default_factory=list)
    membership_before: list[Member] = field(default_factory=list)
    membership_after: list[Member] = field(default_factory=list)
    parts: int = 0
    """The number of parts that this call has replicated, or 0 if the region went in one piece."""
    bytes: int = 0
    """The size of these parts on the leader's disk."""


def expand(
    address: str,
    region_id: int,
    targets: Sequence[Target],
    *,
    command: str,
    waiter: Waiter | None = None,
    log: RolloutLog | None = None,
    resolve: Callable[[int], str] | None = None,
    say: Say = _silent,
    show: ShowProgress = lambda _label, _done, _total: None,
    tls: Tls | None = None,
    dry_run: bool = False,
    part_bytes: int = PART_BYTES,
) -> ExpandResult:
    """Add each target as a voter. Targets that already are hosted voters are skipped, so it is safe to repeat.

    `command` is the command line that resumes an interrupted call. With `dry_run`, every target is checked and the
    result says what would happen. `resolve(store_id)` returns the address of a target that has none. A promoted
    directory of more than `part_bytes` is split, and all its regions get the targets. 0 turns that off. A wait
    ends only if no data has arrived at any target for the waiter's time.
    """
    waiter = waiter or Waiter()
    log = log or RolloutLog(None)
    targets = [_resolved(target, resolve) for target in targets]
    if not targets:
        raise UsageError("expand needs at least one --target", hint="--target 2:201@127.0.0.1:20161")
    if len({t.store_id for t in targets}) < len(targets) or len({t.peer_id for t in targets}) < len(targets):
        raise UsageError("two targets name the same store or the same peer")
    before, _ = checked_status(address, region_id, lambda _: "", waiter, say, tls, dry_run=dry_run)
    assert before.region is not None
    result = ExpandResult(region_id, membership_before=membership(before.region))
    parts = Parts.of(before, targets, part_bytes, waiter, tls)
    for target in targets:
        with AdminClient(target.address, tls=tls) as store, log.checking("expand"):
            _check_target(store, before.region, target, waiter, parts.regions if parts else ())
            if missing_bytes := _missing_bytes(target, before, parts):
                check_room(store, target.store_id, missing_bytes)
            effect = parts.effect(target) if parts else _effect(before.region, target)
        if dry_run:
            result.targets.append({"store_id": target.store_id, "peer_id": target.peer_id, "outcome": effect})
    if dry_run:
        return result
    total_bytes = sum(_missing_bytes(target, before, parts) for target in targets)
    waiter = replace(waiter, progress=CopyMeter([one.address for one in targets], total_bytes, show, tls).arrived)
    names = tuple(format_target(target) for target in targets)
    log.write(Rollout("expand-rollout-started", region_id, command, names))
    for together in [targets] if parts else [[target] for target in targets]:
        name = format_target(together[-1])
        log.advance(stage="expand-target-pending", current=name, completed=len(result.targets))
        if parts is None:
            outcome = _begin(address, region_id, together, waiter, say, tls)()
            # With cluster-v4, all targets get their votes in one swap, after the last one has its data.
            if outcome != "started" and (not before.format_v4 or together[-1] is targets[-1]):
                _give_votes(address, region_id, targets if before.format_v4 else together, waiter, say, tls)
        else:
            _replicate_parts(parts, together, result, waiter, say, tls)
            outcome = "already" if not result.parts else "hosted" if waiter.wait_s else "started"
        result.targets += [{"store_id": one.store_id, "peer_id": one.peer_id, "outcome": outcome} for one in together]
        if outcome != "started":
            log.advance(stage="expand-target-hosted", completed=len(result.targets), last_finished=f"expand {name}")
    result.membership_after = membership(leader_soon(address, region_id, waiter, tls).region)
    return result


def _resolved(target: Target, resolve: Callable[[int], str] | None) -> Target:
    if target.address:
        return target
    if resolve is None:
        raise UsageError(
            f"target {format_target(target)} has no address",
            hint=f"{format_target(target)}@HOST:PORT, or name the cluster with --db",
        )
    return replace(target, address=resolve(target.store_id))


def _begin(
    address: str, region_id: int, targets: Sequence[Target], waiter: Waiter, say: Say, tls: Tls | None
) -> Callable[[], str]:
    """Add the targets as learners, which get one snapshot, and return the function that waits for their data.

    That function returns "already", "hosted", or "started" if nothing waits.
    """
    effects: dict[Target, str] = {}

    def add(target: Target, leader: AdminClient, status: RegionStatus) -> None:
        assert status.region is not None
        effect = effects[target] = _effect(status.region, target)
        name = format_target(target)
        if effect == "would be added":
            say(f"{name}: leader store {status.leader_store_id} adds a learner and streams the snapshot")
            leader.add_learner(region_id, target.peer_id, target.store_id, target.address, waiter.left())
        elif effect == "would be promoted":
            say(f"{name}: is a learner already, continuing")

    def finish() -> str:
        if not waiter.wait_s:
            return "started"
        for target in targets:
            with AdminClient(target.address, tls=tls) as client:
                waiter.until(partial(_hosted, client, region_id, target, applied[0]))
        return "already" if set(effects.values()) == {"already"} else "hosted"

    applied = [with_leader(address, region_id, waiter, partial(add, one), tls).applied_index for one in targets]
    return finish


def _give_votes(
    address: str, region_id: int, targets: Sequence[Target], waiter: Waiter, say: Say, tls: Tls | None
) -> None:
    """Make voters of targets that have their data. The region's other learners stay as they are."""

    def not_a_member(store_id: int) -> NoReturn:
        (target,) = (one for one in targets if one.store_id == store_id)
        raise disagree("the leader", f"peer {target.peer_id} is hosted on {target.address} but not a member")

    def advance(leader: AdminClient, status: RegionStatus) -> None:
        for _ in range(len(targets) + 1):  # Each target needs at most one step. `_agreed` checks the result.
            assert status.region is not None
            stores = status.region.voter_stores() | {target.store_id for target in targets}
            if take_next_step(leader, status, stores, waiter.left(), not_a_member, keeps_learners=True) is None:
                return
            status = leader.region_status(region_id)

    before = leader_soon(address, region_id, waiter, tls).region
    assert before is not None
    new = [target for target in targets if target.store_id not in before.voter_stores()]
    with ExitStack() as stack:
        clients = {one: stack.enter_context(AdminClient(one.address, tls=tls)) for one in targets}
        for target in new:
            index = clients[target].region_status(region_id).applied_index
            say(f"{format_target(target)}: hosted, applied {index}; promoting to voter")
        with_leader(address, region_id, waiter, advance, tls)
        for target, client in clients.items():
            _agreed(address, region_id, target, client, waiter, tls)
            state = "voter; leader and target agree" if target in new else "already a hosted voter"
            say(f"{format_target(target)}: {state}")


def _replicate_parts(
    parts: Parts, targets: Sequence[Target], result: ExpandResult, waiter: Waiter, say: Say, tls: Tls | None
) -> None:
    """Give one part after the other to all targets, and report the progress.

    While a part is on its way, the next one is exported.
    """
    began = waiter.monotonic()
    begun: deque[tuple[Region, Callable[[], str]]] = deque()

    def finish_oldest() -> None:
        part, finish = begun.popleft()
        finish()
        _give_votes(parts.address, part.region_id, targets_in(part, targets), waiter, _silent, tls)
        result.parts, result.bytes = result.parts + 1, result.bytes + parts.size(part)
        so_far = progress(result.bytes, result.bytes + parts.bytes_left(), waiter.monotonic() - began)
        say(f"part {result.parts}, region {part.region_id}: {so_far}")

    while coming := parts.divide(say):  # more than once only if an operator splits a part meanwhile
        for part in filter(None, map(parts.current, coming)):
            begun.append((part, _begin(parts.address, part.region_id, targets_in(part, targets), waiter, _silent, tls)))
            if not waiter.wait_s:
                result.parts, result.bytes = 1, parts.size(part)
                return
            if len(begun) > 1:
                finish_oldest()
        while begun:
            finish_oldest()


def _effect(region: Region, target: Target) -> str:
    """Describe what remains to be done for this target. Raises PreconditionFailed if another peer is in the way."""
    peer, on_store = region.peer(target.peer_id), region.peer_on(target.store_id)
    if peer is None and on_store is None:
        return "would be added"
    if peer is None or peer.store_id != target.store_id:
        there = on_store or peer
        assert there is not None
        raise PreconditionFailed(
            f"{format_target(target)}: region {region.region_id} has peer {there.peer_id} on store {there.store_id}",
            hint=f"pass --target {there.store_id}:{there.peer_id}, or remove that peer first (remove-peer)",
        )
    return "already" if peer.role is PeerRole.VOTER else "would be promoted"


def _missing_bytes(target: Target, status: RegionStatus, parts: Parts | None) -> int:
    """Return the size of the regions that the target has not begun to receive."""
    assert status.region is not None
    if parts is not None:
        return sum(parts.size(part) for part in parts.regions if part.peer_on(target.store_id) is None)
    return status.used_bytes if status.region.peer_on(target.store_id) is None else 0


def _when_up(ask: Callable[[], _T], waiter: Waiter) -> _T:
    """Return `ask()`. Wait for a store that is still starting, as long as `--wait` allows."""
    ends = waiter.monotonic() + waiter.wait_s
    while True:
        try:
            return ask()
        except Unavailable as error:
            if isinstance(error, NotTrusted) or waiter.monotonic() >= ends:
                raise
        waiter.sleep(waiter.poll_interval_s)


def _check_target(client: AdminClient, region: Region, target: Target, waiter: Waiter, parts: Sequence[Region]) -> None:
    """Check that the target is the named store, and has no data of its own in the range of `region` or `parts`.

    If a replica was removed while its store was down, wait for the store to drop it.
    """
    execution = _when_up(client.execution_status, waiter)
    if execution.store_id != target.store_id:
        raise PreconditionFailed(
            f"the store at {target.address} is store {execution.store_id}, not {target.store_id}",
            hint=f"nokv execution --addr {target.address}",
        )

    of_parts = {(part.region_id, peer.peer_id) for part in parts if (peer := part.peer_on(target.store_id))}

    def waits_for() -> str:
        for hosted in client.hosted_regions():
            peer = hosted.peer_on(target.store_id)
            if peer is not None and (hosted.region_id, peer.peer_id) in of_parts:
                continue
            if not any(hosted.overlaps(one) for one in (region, *parts)):
                continue
            name = f"region {hosted.region_id}" + (f" as peer {peer.peer_id}" if peer is not None else "")
            known = region.peer(peer.peer_id) if peer is not None and hosted.region_id == region.region_id else None
            if known is not None and known.store_id == target.store_id:
                continue
            older = hosted.epoch.conf_version < region.epoch.conf_version
            if hosted.region_id == region.region_id and len(hosted.peers) > 1 and older:
                return f"store {target.store_id} is still removing its old replica ({name})"
            raise PreconditionFailed(
                f"target {format_target(target)} is not empty: it hosts {name}, with data of its own; both stay as "
                "they are",
                hint="expand to an empty store; to copy the data of this one: nokv export, nokv import",
            )
        return ""

    waiter.until(waits_for)


def _hosted(client: AdminClient, region_id: int, target: Target, applied_at_least: int) -> str:
    status = client.region_status(region_id)
    if not status.hosted:
        return f"target {format_target(target)} does not host region {region_id} yet"
    if status.local_peer_id != target.peer_id:
        raise disagree("the target", f"it hosts peer {status.local_peer_id}, not {target.peer_id}")
    if status.applied_index < max(1, applied_at_least):
        return f"target {format_target(target)} has applied {status.applied_index} of {applied_at_least}"
    return ""


def _agreed(address: str, region_id: int, target: Target, client: AdminClient, waiter: Waiter, tls: Tls | None) -> None:
    """Wait until both the leader and the target list the peer as a voter."""

    def waits_for(status: RegionStatus) -> str:
        for side, region in (("leader", status.region), ("target", client.region_status(region_id).region)):
            peer = region.peer(target.peer_id) if region is not None else None
            if peer is None or peer.role is not PeerRole.VOTER:
                return f"the {side} does not show peer {target.peer_id} as a voter"
        return ""

    leader_soon(address, region_id, waiter, tls, waits_for)

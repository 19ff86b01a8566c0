"""`nokv migrate expand` adds replicas to a region, while the region keeps serving.

A promoted directory begins as one region with one voter, which has the only copy of the data. Adding an empty store as
a second voter would stop all writes until that store had received everything, because a majority of two is both. If it
died meanwhile, the leader could not even commit its removal. The command itself may also be killed at any point, and
copying a large directory takes a long time.

Three invariants answer this:

- A target votes only after it has the data. The quorum never depends on a store that is still receiving, so such a
  store may die without harm.
- The region's members record the progress. Each step looks at them before it acts, so the same command continues an
  interrupted one. The checkpoint (rollout.py) only tells `nokv migrate status` what was going on.
- The command reports a voter only when both the leader and the target list it as one.

Each target therefore goes through the three methods of `_Expansion`. The leader adds it as a learner and streams a
snapshot to it. The command waits until the target has applied what the leader had applied before. Then the steps of
`maintenance/move.py` make it a voter. Learners serve the same purpose in etcd and TiKV, and the Raft dissertation
describes the method in section 4.2.1.

An interrupted snapshot starts again from its beginning. A large directory is therefore first split into parts
(parts.py). Each part is an ordinary region that takes the same three steps, so an interruption repeats only one.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from enum import Enum
from functools import partial
from typing import NoReturn

from nokv.admin.core.admin import Admin, NotYet
from nokv.admin.maintenance.leader import leader_soon, with_leader
from nokv.admin.maintenance.meter import CopyMeter
from nokv.admin.maintenance.move import check_room, take_next_step
from nokv.admin.promotion.checkpoint import Rollout, Stage
from nokv.admin.promotion.parts import PART_BYTES, Parts, progress, targets_in
from nokv.admin.promotion.reports import Member, TargetOutcome, membership
from nokv.admin.promotion.rollout import RolloutLog, Target, checked_status, disagree, format_target
from nokv.cluster.clients.coordinator import CoordinatorCalls
from nokv.cluster.clients.store import RegionStatus, StoreCalls
from nokv.errors import NoKVError, PreconditionFailed, UsageError
from nokv.rpc.region import PeerRole, Region


class _Effect(Enum):
    """The work that is left for a target. A dry run reports the value as its outcome."""

    ADD = "would be added"
    PROMOTE = "would be promoted"
    NONE = "already"


class _Outcome(Enum):
    """The result for a target, unless it is a dry run."""

    STARTED = "started"  # With `--wait 0`, the command does not wait for the data.
    HOSTED = "hosted"
    ALREADY = "already"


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


async def expand(
    admin: Admin,
    address: str,
    region_id: int,
    targets: Sequence[Target],
    *,
    command: str,
    log: RolloutLog | None = None,
    dry_run: bool = False,
    part_bytes: int = PART_BYTES,
) -> ExpandResult:
    """Add each target as a voter. Targets that already are hosted voters are skipped, so it is safe to repeat.

    `command` is the command line that resumes an interrupted call. With `dry_run`, every target is checked and the
    result says what would happen. The coordinators supply the address of a target that has none. A promoted
    directory of more than `part_bytes` is split, and all its regions get the targets. 0 turns that off. A wait
    ends only if no data has arrived at any target for the time to wait.
    """
    log = log or RolloutLog(None)
    targets = [await _resolved(admin, target) for target in targets]
    if not targets:
        raise UsageError("expand needs at least one --target", hint="--target 2:201@127.0.0.1:20161")
    if len({t.store_id for t in targets}) < len(targets) or len({t.peer_id for t in targets}) < len(targets):
        raise UsageError("two targets name the same store or the same peer")

    # 1. Check every target before anything changes.
    before, _ = await checked_status(admin, address, region_id, lambda _: "", dry_run=dry_run)
    assert before.region is not None
    result = ExpandResult(region_id, membership_before=membership(before.region))
    parts = await Parts.of(admin, before, targets, part_bytes)
    stages = (Stage.EXPAND_STARTED, Stage.TARGET_PENDING, Stage.TARGET_HOSTED)
    for target in targets:
        store = admin.store(target.address)
        with log.checking(*stages):
            await _check_target(admin, before.region, target, parts.regions if parts else ())
            if missing_bytes := _missing_bytes(target, before, parts):
                await check_room(store, target.store_id, missing_bytes)
            effect = parts.effect(target) if parts else _effect(before.region, target).value
        if dry_run:
            result.targets.append({"store_id": target.store_id, "peer_id": target.peer_id, "outcome": effect})
    if dry_run:
        return result

    # 2. Record the command. From here on, a wait lasts for as long as data keeps arriving.
    total_bytes = sum(_missing_bytes(target, before, parts) for target in targets)
    admin = admin.using(progress=CopyMeter(admin, [target.address for target in targets], total_bytes).arrived)
    log.write(Rollout(Stage.EXPAND_STARTED, region_id, command, tuple(map(format_target, targets))))

    # 3. Copy the data. A part goes to all targets at once, and a whole region to one target after the other.
    batches = [targets] if parts else [[target] for target in targets]
    for batch in batches:
        name = format_target(batch[-1])
        log.advance(Stage.TARGET_PENDING, current=name, completed=len(result.targets))
        if parts is None:
            voters = targets if batch is batches[-1] else []  # All get their votes at the end, in one joint change.
            outcome = await _replicate_whole(_Expansion(admin, address, region_id, batch), voters)
        else:
            await _replicate_parts(admin, parts, batch, result)
            if not result.parts:
                outcome = _Outcome.ALREADY
            else:
                outcome = _Outcome.HOSTED if admin.wait_s else _Outcome.STARTED
        if outcome is not _Outcome.STARTED:
            completed = len(result.targets) + len(batch)
            log.advance(Stage.TARGET_HOSTED, completed=completed, last_finished=f"expand {name}")
        for target in batch:
            result.targets.append({"store_id": target.store_id, "peer_id": target.peer_id, "outcome": outcome.value})
    result.membership_after = membership((await leader_soon(admin, address, region_id)).region)
    return result


async def _resolved(admin: Admin, target: Target) -> Target:
    if target.address:
        return target
    if not admin.coordinators:
        raise UsageError(
            f"target {format_target(target)} has no address",
            hint=f"{format_target(target)}@HOST:PORT, or name the cluster with --db",
        )

    async def ask(coordinator: CoordinatorCalls) -> Target:
        if (store := await coordinator.get_store(target.store_id)) is None:
            address = coordinator.coordinators[0]
            raise NoKVError(
                f"coordinator at {address} knows no store {target.store_id}",
                hint=f"start it: nokv serve --store-id {target.store_id} --coordinator-addr {address}",
            )
        return replace(target, address=store.address)

    return await admin.ask_coordinators(ask)


@dataclass(slots=True)
class _Expansion:
    """The steps that give one region new voters, in their order. `address` is any store that hosts the region."""

    admin: Admin
    address: str
    region_id: int
    targets: Sequence[Target]
    applied_before: int = 0
    """The leader's applied index before it added the first target. A target that has reached it has the data."""

    async def add_learners(self) -> bool:
        """Add the targets as learners, to which the leader sends a snapshot. Return False if all are voters already."""
        effects: dict[Target, _Effect] = {}

        async def add(target: Target, leader: StoreCalls, status: RegionStatus) -> None:
            assert status.region is not None
            effects[target] = _effect(status.region, target)
            name = format_target(target)
            if effects[target] is _Effect.ADD:
                self.admin.say(f"{name}: leader store {status.leader_store_id} adds a learner and streams the snapshot")
                await leader.add_learner(
                    self.region_id, target.peer_id, target.store_id, target.address, self.admin.commit_s
                )
            elif effects[target] is _Effect.PROMOTE:
                self.admin.say(f"{name}: is a learner already, continuing")

        for target in self.targets:
            status = await with_leader(self.admin, self.address, self.region_id, partial(add, target))
            if target is self.targets[0]:
                self.applied_before = status.applied_index
        return any(effect is not _Effect.NONE for effect in effects.values())

    async def wait_for_data(self) -> None:
        for target in self.targets:
            await self.admin.until(partial(self._check_data, self.admin.store(target.address), target))

    async def give_votes(self) -> None:
        """Make voters of the targets, which have their data. The region's other learners stay as they are."""
        before = (await leader_soon(self.admin, self.address, self.region_id)).region
        assert before is not None
        learners = [target for target in self.targets if target.store_id not in before.voter_stores()]
        clients = {target: self.admin.store(target.address) for target in self.targets}
        for target in learners:
            index = (await clients[target].region_status(self.region_id)).applied_index
            self.admin.say(f"{format_target(target)}: hosted, applied {index}; promoting to voter")
        await with_leader(self.admin, self.address, self.region_id, self._promote)
        for target, client in clients.items():
            check = partial(self._check_vote, client, target)
            await leader_soon(self.admin, self.address, self.region_id, check)
            state = "voter; leader and target agree" if target in learners else "already a hosted voter"
            self.admin.say(f"{format_target(target)}: {state}")

    async def _promote(self, leader: StoreCalls, status: RegionStatus) -> None:
        async def not_a_member(store_id: int) -> NoReturn:
            (target,) = (target for target in self.targets if target.store_id == store_id)
            raise disagree("the leader", f"peer {target.peer_id} is hosted on {target.address} but not a member")

        for _ in range(len(self.targets) + 1):  # Each target needs at most one step. The caller checks the result.
            assert status.region is not None
            stores = status.region.voter_stores() | {target.store_id for target in self.targets}
            step = await take_next_step(leader, status, stores, self.admin.commit_s, not_a_member, keeps_learners=True)
            if step is None:
                return
            status = await leader.region_status(self.region_id)

    async def _check_data(self, client: StoreCalls, target: Target) -> None:
        """Raise NotYet unless the target has the region's data."""
        status = await client.region_status(self.region_id)
        if not status.hosted:
            raise NotYet(f"target {format_target(target)} does not host region {self.region_id} yet")
        if status.local_peer_id != target.peer_id:
            raise disagree("the target", f"it hosts peer {status.local_peer_id}, not {target.peer_id}")
        if status.applied_index < max(1, self.applied_before):
            raise NotYet(f"target {format_target(target)} has applied {status.applied_index} of {self.applied_before}")

    async def _check_vote(self, client: StoreCalls, target: Target, leader: RegionStatus) -> None:
        """Raise NotYet unless both the leader and the target list the peer as a voter."""
        for side, region in (
            ("leader", leader.region),
            ("target", (await client.region_status(self.region_id)).region),
        ):
            peer = region.peer(target.peer_id) if region is not None else None
            if peer is None or peer.role is not PeerRole.VOTER:
                raise NotYet(f"the {side} does not show peer {target.peer_id} as a voter")


async def _replicate_whole(expansion: _Expansion, voters: Sequence[Target]) -> _Outcome:
    """Copy a region in one piece to the targets of `expansion`, and then give votes to `voters`, if there are any."""
    is_changed = await expansion.add_learners()
    if not expansion.admin.wait_s:
        return _Outcome.STARTED
    await expansion.wait_for_data()
    if voters:
        await replace(expansion, targets=voters).give_votes()
    return _Outcome.HOSTED if is_changed else _Outcome.ALREADY


async def _replicate_parts(admin: Admin, parts: Parts, targets: Sequence[Target], result: ExpandResult) -> None:
    """Give one part after the other to all targets, and report the progress.

    While a part is on its way, the next one is exported.
    """
    began = admin.now_s()
    silent = admin.using(say=lambda _line: None)
    begun: deque[tuple[Region, _Expansion]] = deque()

    async def finish_oldest() -> None:
        part, expansion = begun.popleft()
        await expansion.wait_for_data()
        await expansion.give_votes()
        result.parts += 1
        result.bytes += parts.size(part)
        so_far = progress(result.bytes, result.bytes + await parts.bytes_left(), admin.now_s() - began)
        admin.say(f"part {result.parts}, region {part.region_id}: {so_far}")

    while coming := await parts.divide():  # more than once only if an operator splits a part meanwhile
        for part in filter(None, map(parts.current, coming)):
            expansion = _Expansion(silent, parts.address, part.region_id, targets_in(part, targets))
            await expansion.add_learners()
            begun.append((part, expansion))
            if not admin.wait_s:  # `--wait 0` only starts the first part.
                result.parts = 1
                result.bytes = parts.size(part)
                return
            if len(begun) > 1:
                await finish_oldest()
        while begun:
            await finish_oldest()


def _effect(region: Region, target: Target) -> _Effect:
    """Return what remains to be done for this target. Raises PreconditionFailed if another peer is in the way."""
    peer, on_store = region.peer(target.peer_id), region.peer_on(target.store_id)
    if peer is None and on_store is None:
        return _Effect.ADD
    if peer is None or peer.store_id != target.store_id:
        there = on_store or peer
        assert there is not None
        raise PreconditionFailed(
            f"{format_target(target)}: region {region.region_id} has peer {there.peer_id} on store {there.store_id}",
            hint=f"pass --target {there.store_id}:{there.peer_id}, or remove that peer first (remove-peer)",
        )
    return _Effect.NONE if peer.role is PeerRole.VOTER else _Effect.PROMOTE


def _missing_bytes(target: Target, status: RegionStatus, parts: Parts | None) -> int:
    """Return the size of the regions that the target has not begun to receive."""
    assert status.region is not None
    if parts is not None:
        return sum(parts.size(part) for part in parts.regions if part.peer_on(target.store_id) is None)
    return status.used_bytes if status.region.peer_on(target.store_id) is None else 0


async def _check_target(admin: Admin, region: Region, target: Target, parts: Sequence[Region]) -> None:
    """Check that the target is the named store, and has no data of its own in the range of `region` or `parts`.

    If a replica was removed while its store was down, wait for the store to drop it.
    """
    client = admin.store(target.address)
    execution = await admin.until(client.execution_status, reraise=True)  # The store may still be starting.
    if execution.store_id != target.store_id:
        raise PreconditionFailed(
            f"the store at {target.address} is store {execution.store_id}, not {target.store_id}",
            hint=f"nokv execution --addr {target.address}",
        )

    # A replica that its region lists on this store is left from an earlier run, and is no obstacle.
    regions = (region, *parts)
    listed = {(known.region_id, peer.peer_id) for known in regions if (peer := known.peer_on(target.store_id))}

    async def check_empty() -> None:
        for hosted in await client.hosted_regions():
            peer = hosted.peer_on(target.store_id)
            is_listed = peer is not None and (hosted.region_id, peer.peer_id) in listed
            if is_listed or not any(map(hosted.overlaps, regions)):
                continue
            name = f"region {hosted.region_id}" + (f" as peer {peer.peer_id}" if peer is not None else "")
            # Another promoted directory may have the same region id, but its region has a single peer.
            is_older = hosted.epoch.conf_version < region.epoch.conf_version
            if hosted.region_id == region.region_id and len(hosted.peers) > 1 and is_older:
                raise NotYet(f"store {target.store_id} is still removing its old replica ({name})")
            raise PreconditionFailed(
                f"target {format_target(target)} is not empty: it hosts {name}, with data of its own; both stay as "
                "they are",
                hint="expand to an empty store; to copy the data of this one: nokv export, nokv import",
            )

    await admin.until(check_empty)

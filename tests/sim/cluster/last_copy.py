"""Loses every store but one in the middle of a procedure that deletes replicas, and recovers from the survivor.

A seed chooses the procedure, and the moment at which all other copies are lost:

    catch_up   The survivor has missed more than the logs hold, and gets its regions again in parts.
    rebuild    It comes back with an older copy of its directory.
    merge      Its regions are merged and split while it is away.
    move       Some of its regions move to other stores while it is away, after they were split.
    absence    The same, but it starts only after the other stores are lost.
    drain      It gives its replicas away.
    rollback   Its drain is taken back, and so are the replicas that have already moved.

The survivor may then run for a while before the recovery, and the lost stores may run beside it with empty disks.
The checks are:

- Each key has at least the version that the survivor had when the procedure began, unless a region with three voters
  on other stores has had it while the survivor ran. A deleted range stays deleted.
- Every key can be written after the recovery.
- If nothing is lost, the procedure ends, and the survivor keeps no data outside of its replicas.
"""

import asyncio
from contextlib import suppress
from dataclasses import replace
from typing import Any

import nokv
from nokv.admin.maintenance.recovery import Recovery
from nokv.admin.maintenance.retire import drain_store
from nokv.cluster.keyspace import complement
from nokv.cluster.raftstore.control import cleaner
from nokv.cluster.raftstore.data.outdated import OutdatedRanges, key_ranges
from nokv.cluster.raftstore.data.views import region_ranges
from nokv.cluster.raftstore.hosting import replicas
from nokv.errors import NoKVError, PreconditionFailed
from nokv.rpc.region import Region
from tests.sim.cluster.node import StoreProcess
from tests.sim.cluster.repairs import WAIT_S, RepairSim
from tests.sim.cluster.world import SMALL_PARTS
from tests.sim.control.mutants import Patch
from tests.sim.control.node import Process
from tests.sim.values import Violation
from tests.support.fakes.executor import StepExecutor

PROCEDURES = ("catch_up", "rebuild", "merge", "move", "drain", "rollback", "absence")
KEYS = [b"%d-key-%d" % (digit, number) for digit in range(10) for number in range(4)]
VALUE_BYTES = 150
DELETED = b"2-key-2", b"7-key-2"
"""This range is deleted before the procedure. It reaches across the borders of most parts."""
SILENCE_S = 6.0


class LastCopySim(RepairSim):
    store_count = 4

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.procedure = PROCEDURES[seed % len(PROCEDURES)]
        self.survivor, self.spare = self.stores[2:]
        self.versions = dict.fromkeys(KEYS, 0)
        """The newest version of each key that may have been written."""
        self.floor: dict[bytes, int] = {}
        self.deleted: set[bytes] = set()
        self.moved: set[bytes] = set()
        """The keys for which a region has had three voters on other stores, and no member on the survivor."""
        self.handed_over: set[bytes] = set()
        """Those of them that another store has had while the survivor ran, and so may have confirmed to it."""
        for coordinator in self.coordinators:
            coordinator.config = replace(coordinator.config, replicas=3 * (self.procedure in ("drain", "rollback")))
        options = replace(SMALL_PARTS, log_entries_max=6, log_entries_slack=1, join_after_s=self.random.choice((3, 30)))
        for store in self.stores:
            store.config = replace(store.config, options=options)

    def _draw_options(self) -> None:
        super()._draw_options()
        self.joins = False
        self.borders = self.borders[: self.random.choice((0, 1, 2))]

    def _stepped(self, process: Process) -> None:
        """Also note the keys that have left the survivor."""
        super()._stepped(process)
        for peer in process.hosted() if isinstance(process, StoreProcess) and self.floor else ():
            region = peer.region
            if len(region.voters()) >= 3 and not region.peer_on(self.survivor.node_id):
                keys = list(filter(region.contains, KEYS))
                self.moved.update(keys)
                if self.survivor.serves:
                    self.handed_over.update(keys)

    # -- the story ----------------------------------------------------------------------------------------------------
    async def _story(self) -> None:
        self.db = self._client()
        await self._fill()
        self._note(self.procedure)
        await getattr(self, f"_{self.procedure}")()
        writer = asyncio.ensure_future(self._keep_writing())
        if self.random.random() < 0.15:
            if self.procedure == "absence":
                self.survivor.start()
            await self._check_end_of_procedure()
            writer.cancel()
        elif self.procedure == "absence":
            writer.cancel()
            await self._lose_all_others(reboots=True)
            await self.operator_life.spawn(self._recover_everything())
        else:
            await self._wait_for_the_moment()
            writer.cancel()
            await self._lose_all_others()
            await self.operator_life.spawn(self._recover_everything())
        await self._check_keys()

    async def _fill(self) -> None:
        await self._write_keys(KEYS)
        if self.random.random() < 0.5:
            self._flush()
        await self.db.delete_range(*DELETED, timeout_s=WAIT_S)
        self.deleted = {key for key in KEYS if DELETED[0] <= key < DELETED[1]}
        rewritten = self.random.sample(sorted(self.deleted), len(self.deleted) // 2)
        self.deleted.difference_update(rewritten)
        await self._write_keys(rewritten)
        await asyncio.sleep(2.0)  # In this virtual time, every replica learns that these writes are committed.
        self.floor = {key: self.versions[key] for key in KEYS if key not in self.deleted}

    async def _write_keys(self, keys: list[bytes], timeout_s: float = WAIT_S) -> None:
        for key in keys:
            self.versions[key] += 1
        values = {key: b"%05d" % self.versions[key] + self.random.randbytes(VALUE_BYTES) for key in keys}
        await self.db.put_many(values, atomic=False, timeout_s=timeout_s)
        self.told.done["put"] += len(keys)

    async def _keep_writing(self) -> None:
        while True:
            with suppress(NoKVError):  # A write that fails may have happened or not, and both are allowed.
                await self._write_keys(self.random.sample(sorted(self.floor), 3), timeout_s=1.0)
            await asyncio.sleep(0.5)

    def _flush(self) -> None:
        for store in self.stores:
            if store.serves:
                store.node.db.flush()
                store.node.store.cut_logs()

    async def _outrun_the_logs(self) -> None:
        await asyncio.sleep(SILENCE_S)  # The leaders notice that the survivor is away.
        for _ in range(10):
            await self._write_keys(sorted(self.floor)[::3])
        self._flush()

    async def _change(self, *kinds: str) -> None:
        for kind in kinds:
            self._note(kind, await self.operator_life.spawn(self.operator.change(kind)))
            await asyncio.sleep(0.5)

    # -- the procedures -----------------------------------------------------------------------------------------------
    async def _catch_up(self) -> None:
        self.survivor.kill()
        await self._outrun_the_logs()
        self.survivor.start()

    async def _rebuild(self) -> None:
        survivor = self.survivor
        older = survivor.disk.crash_clone("process")
        survivor.kill()
        survivor.start()
        await self._outrun_the_logs()
        survivor.kill()
        survivor.replace_disk(older)
        survivor.start()

    async def _merge(self) -> None:
        """A merge needs every replica, so the survivor leaves in the middle of one."""
        await self._change("split")
        merge = self.operator_life.spawn(self.operator.change("merge"))
        await asyncio.wait([merge], timeout=self.random.uniform(0.0, 0.03))
        self.survivor.kill()
        await asyncio.wait([merge])
        await self._change(*["split"] * self.random.randrange(3))
        await self._outrun_the_logs()
        self.survivor.start()

    async def _move(self) -> None:
        self.survivor.kill()
        await self._outrun_the_logs()
        await self._change("split", "split")
        await self.move_away(self.random.choice((b"", b"", b"5-")))
        self.survivor.start()

    async def _absence(self) -> None:
        self.survivor.kill()
        await self._outrun_the_logs()
        await self._change(*["split"] * self.random.randrange(3))
        starts = [region.start_key for region in self._regions()]
        for key in self.random.sample(starts, self.random.randint(1, min(len(starts), 3))):
            if any(region.contains(key) and region.peer_on(self.survivor.node_id) for region in self._regions()):
                await self.move_away(key)
                await asyncio.sleep(1.0)  # In this virtual time, the move reaches the rooted log.
        await self._change(*self.random.choices(("split", "merge"), k=self.random.randrange(3)))

    async def move_away(self, key: bytes) -> None:
        """Move the survivor's replica of the region with this key to the spare store."""

        async def remove_survivor(store: StoreProcess, region: Region) -> None:
            leader = self._admin().store(store.config.address)
            await leader.remove_peer(region.region_id, region.peer_on(self.survivor.node_id).peer_id)

        async def promote(store: StoreProcess, region: Region) -> None:
            await self.operator.promote(store, region, region.peer_on(self.spare.node_id))

        await self._patiently(key, lambda store, region: self.operator.add(store, region, self.spare))
        await self._patiently(key, promote)
        await self._patiently(key, remove_survivor)

    async def _drain(self) -> None:
        await self.operator_life.spawn(drain_store(self._admin(), self.survivor.node_id))

    async def _rollback(self) -> None:
        await self._drain()
        await self._wait_for_the_moment()
        await self.operator_life.spawn(drain_store(self._admin(), self.survivor.node_id, undo=True))
        await self.operator_life.spawn(drain_store(self._admin(), self.spare.node_id))

    # -- the loss -----------------------------------------------------------------------------------------------------
    async def _wait_for_the_moment(self) -> None:
        """Wait for a few changes of the survivor's data or of the rooted log, because most other moments are alike."""

        def state() -> tuple[int, ...]:
            store = self.survivor.node.store if self.survivor.serves else None
            local = () if store is None else (store.snapshots.installs, len(store.storage.outdated), len(store.router))
            return self.checker.state.last.revision, *local

        deadline, changes, seen = self.loop.time() + 20.0, self.random.randrange(1, 16), state()
        while changes and self.loop.time() < deadline:
            await asyncio.sleep(0.002)
            changes -= state() != seen
            seen = state()

    async def _lose_all_others(self, *, reboots: bool = False) -> None:
        self.lost = [store for store in self.stores if store is not self.survivor]
        for store in self.lost:
            store.kill()
        await asyncio.sleep(self.random.choice((0.0, 0.3, SILENCE_S)))
        if self.survivor.serves and len(self.survivor.node.store.storage.outdated):
            self._note("lost_with_outdated_ranges")
        self.survivor.crash_mode = self.random.choice(("process", "drop"))
        self.survivor.kill()
        if reboots or self.random.random() < 0.3:
            await self._reboot(emptied=self.lost if reboots and self.random.random() < 0.5 else [])
        await asyncio.sleep(SILENCE_S)

    async def _reboot(self, emptied: list[StoreProcess]) -> None:
        """Run the survivor for a while, beside the stores `emptied` with new disks. That must not delete anything."""
        self._note("reboot_with_empty_disks" if emptied else "reboot")
        for store in emptied:
            store.replace_disk()
        for store in (self.survivor, *emptied):
            store.start()
        await asyncio.sleep(2 * SILENCE_S)
        for store in (self.survivor, *emptied):
            store.kill()

    async def _recover_everything(self) -> None:
        """Follow the manual: recover all regions, accept older data where that is asked, and recreate the rest."""
        store = self.survivor
        options = {"files": store.files, "clock": store.clock, "executor": StepExecutor(inline=True)}
        with nokv.open("store", mode="cluster", wal_retainers=("raft",), **options) as db:

            async def recover(*region_ids: int, recreate_empty: bool = False) -> None:
                recovery = Recovery(db, store.node_id)
                plan = await recovery.plan(self._admin(), region_ids, recreate_empty=recreate_empty)
                await recovery.carry_out(self._admin(), plan)
                self._note("recreated" if recreate_empty else "recovered", plan.regions)

            def left() -> list[int]:
                return [one.region_id for one in self._regions() if one.stores() != {store.node_id}]

            try:
                await recover()
            except PreconditionFailed as error:
                self._note("refused", error)
            for region in self._regions():
                is_needed = any(map(region.contains, self.floor)) and not any(map(region.contains, self.moved))
                if is_needed and region.region_id in left():
                    raise Violation(f"--all leaves out {region}, whose keys have not moved")
            if left():
                await recover(*left(), recreate_empty=True)
        store.start()

    # -- the checks ---------------------------------------------------------------------------------------------------
    async def _check_end_of_procedure(self) -> None:
        await asyncio.sleep(SILENCE_S)
        deadline = self.loop.time() + WAIT_S
        while problem := self._unfinished():
            if self.loop.time() > deadline:
                raise Violation(f"the procedure does not end: {problem}")
            await asyncio.sleep(1.0)

    def _unfinished(self) -> str:
        node = self.survivor.node
        if not self.survivor.serves or node.waits_for():
            return node.waits_for() or "it does not serve"
        if len(node.store.storage.outdated):
            return f"it keeps {list(node.store.storage.outdated)}"
        for keys in complement(key_ranges(peer.region for peer in self.survivor.hosted())):
            for family, low, high in region_ranges(node.db, Region(0, *keys)):
                if list(node.db.family(family).scan(low, high, limit=1)):
                    return f"it has data in {keys}, outside of its replicas"
        return ""

    async def _check_keys(self) -> None:
        db = self._client()
        found = dict(zip(KEYS, await db.get_many(KEYS, timeout_s=WAIT_S), strict=True))
        for key, value in found.items():
            if key in self.deleted and value is not None:
                raise Violation(f"the deleted key {key!r} is back")
            version = 0 if value is None else int(value[:5])
            is_excused = self.lost and key in self.handed_over
            if not (0 if is_excused else self.floor.get(key, 0)) <= version <= self.versions[key]:
                raise Violation(f"{key!r} has version {version}, and the survivor had {self.floor.get(key)}")
        await db.put_many(dict.fromkeys(KEYS, b"new"), atomic=False, timeout_s=WAIT_S)
        if self.lost and (problem := len(self.survivor.node.store.storage.outdated)):
            raise Violation(f"{problem} outdated ranges are left after the recovery of all regions")


# -- planted bugs -----------------------------------------------------------------------------------------------------
def _nothing_kept(plan: Any) -> Any:
    """Give up the rest of a replica when its first part arrives."""
    return lambda ranges, *, added=(), given_up=(): plan(ranges, given_up=given_up)


def _records_left_whole(_narrowed: Any) -> Any:
    return lambda *_: {}


def _log_ignored(apply: Any) -> Any:
    """Keep only the flushed data of a lost replica."""
    return lambda db, meta, log, region, state: apply(db, meta, log, region, replace(state, term=state.term + 1))


def _list_believed(_confirming_stores: Any) -> Any:
    """Take the voters in the rooted log for a confirmation."""
    return lambda _store_id, region, _hosted: sorted(region.voter_stores())


LAST_COPY_MUTANTS: dict[str, tuple[Patch, ...]] = {
    "rooted_log_is_believed": ((cleaner, "confirming_stores", _list_believed),),
    "first_part_deletes_the_rest": ((OutdatedRanges, "plan", _nothing_kept),),
    "range_deletes_are_not_cut": ((OutdatedRanges, "_narrowed_range_records", _records_left_whole),),
    "log_of_lost_replica_is_dropped": ((replicas, "apply_writes_left", _log_ignored),),
}

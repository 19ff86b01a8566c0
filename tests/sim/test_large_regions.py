"""Regions are large while they serve, and small while they are copied. Whole clusters run in virtual time."""

import asyncio
import random
from dataclasses import replace

import pytest

from nokv.cluster.raftstore.operations.joiner import COOLDOWN_CHECKS, WRITTEN_CHECKS
from nokv.cluster.raftstore.operations.merger import Merger
from nokv.cluster.raftstore.options import StoreOptions
from nokv.cluster.raftstore.topology import exports
from nokv.errors import DeadlineExceeded
from nokv.pb import admin_pb2
from nokv.rpc.region import Boundary, Peer, PeerRole
from nokv.rpc.region_wire import peer_to_pb
from tests.sim.cluster.checks import covers_all
from tests.sim.cluster.clients import connect
from tests.sim.cluster.world import JOINING_FROM, ClusterSim
from tests.sim.outages import hold_snapshots
from tests.sim.seeds import run_seed

KEYS = [b"k%03d" % number for number in range(400)]
DATA_BYTES, PART_BYTES = 400_000, 100_000
OPTIONS = StoreOptions(part_bytes=PART_BYTES, join_after_s=1.5, log_entries_slack=2, log_entries_max=10)


class LargeRegion(ClusterSim):
    """One region of several parts on three of four stores, and a client that writes all over it while it waits."""

    def __init__(self, **options) -> None:
        super().__init__(3)
        self.borders = []
        self.values = {key: random.Random(key).randbytes(DATA_BYTES // len(KEYS)) for key in KEYS}
        self.written = [key + b"+" for key in KEYS[5::20]]
        for store in self.stores:
            store.config = replace(store.config, options=replace(OPTIONS, **options), engine_options={})

    def play(self, script) -> None:
        async def program() -> None:
            self.db = connect(self.rpc, self.judge, self.coordinator_addresses, self._rng())
            await self.db.put_many(self.values)
            await script(self)
            assert {key: value async for key, value in self.db.scan(prefix=b"k", timeout_s=30)} == self.values

        with self.founded():
            self.finish("the script", program(), 120)
            self.checks.look(replicas=True)

    async def write(self, rounds: int = 1) -> None:
        for _ in range(rounds):
            value = b"%d" % self.loop.now_ns
            await asyncio.gather(asyncio.sleep(0.25), *(self.db.put(key, value, timeout_s=5) for key in self.written))
            self.values.update(dict.fromkeys(self.written, value))

    async def write_until(self, condition) -> None:
        while not condition():
            await self.write()

    async def split(self, key: bytes, *, for_copy: bool) -> None:
        async def split(store, region) -> None:
            request = admin_pb2.SplitRegionRequest(region_id=region.region_id, key=key, for_copy=for_copy)
            await self.operator.call(store, "SplitRegion", request)

        await self._patiently(key, split)

    async def outage(self):
        """Stop a follower for many entries, truncate the logs, and return its process."""
        late = self.stores[2]
        late.kill()
        await self.write(16)
        for store in self.stores[:2]:
            store.node.db.flush()
            store.node.store.cut_logs()
        return late

    def regions(self):
        return list(self.checker.state.ranges.overlapping(b"", b""))

    def starts(self) -> list[bytes]:
        return [region.start_key for region in self.regions()]

    def is_whole_on(self, store) -> bool:
        region = self.regions()[0]
        is_copied = store.serves and store.node.store.snapshots.installs > 0 and store.node_id in region.voter_stores()
        return is_copied and not region.end_key and [peer.region for peer in store.hosted()] == [region]

    def reasons(self) -> set[str]:
        return {getattr(record.event, "reason", "") for record in self.checker.records}


@pytest.fixture
def sizes(monkeypatch) -> list[int]:
    """Collect the size of each snapshot that is exported."""
    found, export = [], exports.export_region

    def measured(*arguments, **options):
        manifest = export(*arguments, **options)
        found.append(manifest.total_bytes)
        return manifest

    monkeypatch.setattr(exports, "export_region", measured)
    return found


def test_written_neighbours_join_but_not_across_an_operators_boundary_or_with_idle_data() -> None:
    async def script(sim: LargeRegion) -> None:
        sim.written = [key for key in sim.written if key < b"k300"]
        for key in (b"k050", b"k100", b"k150", b"k200", b"k300"):
            await sim.split(key, for_copy=key != b"k150")
        await sim.write(20)
        assert sim.starts() == [b"", b"k150", b"k300"]
        assert sim.regions()[1].boundary is Boundary.OPERATOR
        assert "both regions are being written" in sim.reasons()
        changes = sim.stores[0].node.store.runtime.diagnostics.topology.values()
        assert {one.detail for one in changes if one.kind == "merge"} == {"both regions are being written"}

    LargeRegion().play(script)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("merges_idle", [False, True])
def test_the_empty_entries_for_a_watcher_are_no_writes(merges_idle) -> None:
    """They make no unwritten regions join, and do not keep small ones from being merged."""

    async def script(sim: LargeRegion) -> None:
        async def watch() -> None:
            async with sim.db.watch() as watcher:
                async for change in watcher:
                    seen.append(change)

        sim.written, seen = [b"k399+"], []
        for key in (b"k100", b"k200", b"k300"):
            await sim.split(key, for_copy=True)
        watching = asyncio.ensure_future(watch())
        await sim.write(24)
        watching.cancel()
        assert len(seen) > 12
        assert sim.starts() == ([b"", b"k300"] if merges_idle else [b"", b"k100", b"k200", b"k300"])
        assert "both regions are being written" not in sim.reasons()

    LargeRegion(merge_after_s=3 if merges_idle else 300).play(script)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize(
    "options", [{"join_after_s": 0}, {"merge_after_s": 0}, {"split_above_bytes": 0}, {"split_above_bytes": 500_000}]
)
def test_options_keep_neighbours_apart(options) -> None:
    async def script(sim: LargeRegion) -> None:
        await sim.split(b"k200", for_copy=True)
        await sim.write(20)
        assert sim.starts() == [b"", b"k200"]

    LargeRegion(part_bytes=DATA_BYTES * 2, **options).play(script)


@pytest.mark.long(ci=True)
def test_a_boundary_for_load_stays_while_the_regions_are_busy(monkeypatch) -> None:
    monkeypatch.setattr("nokv.cluster.raftstore.operations.splitter.NOTED_MIN", 40)

    async def script(sim: LargeRegion) -> None:
        await sim.write_until(lambda: len(sim.regions()) == 2)
        await sim.write(24)
        assert [region.boundary for region in sim.regions()] == [Boundary.AUTOMATIC, Boundary.LOAD]
        assert "both regions are being written" not in sim.reasons()
        sim.written = [sim.written[0], sim.written[-1]]
        await sim.write_until(lambda: len(sim.regions()) == 1)

    LargeRegion(split_above_ops=60).play(script)


@pytest.mark.long(ci=True)
def test_a_join_that_has_timed_out_is_tried_again_after_a_rest(monkeypatch) -> None:
    attempts, merge = [], Merger.merge

    async def time_out_once(*arguments, **options):
        attempts.append(asyncio.get_running_loop().time())
        if len(attempts) == 1:
            raise DeadlineExceeded("a member is behind")
        return await merge(*arguments, **options)

    async def script(sim: LargeRegion) -> None:
        await sim.split(b"k200", for_copy=True)
        await sim.write_until(lambda: attempts and len(sim.regions()) == 1)

    monkeypatch.setattr(Merger, "merge", time_out_once)
    LargeRegion().play(script)
    first, second = attempts
    assert second - first == pytest.approx(COOLDOWN_CHECKS * OPTIONS.join_after_s / WRITTEN_CHECKS, rel=0.1)


@pytest.mark.long(ci=True)
def test_regions_do_not_join_while_a_store_has_a_slow_disk() -> None:
    async def script(sim: LargeRegion) -> None:
        sim.written = [sim.written[0], sim.written[-1]]
        await sim.split(b"k200", for_copy=True)
        sim.stores[2].files.sync_s = 0.4
        await asyncio.sleep(16)
        for _ in range(20):
            began_ns = sim.loop.now_ns
            await sim.write()
            assert sim.loop.now_ns - began_ns < 300_000_000
        sim.stores[2].files.sync_s = 0.0
        await sim.write_until(lambda: len(sim.regions()) == 1)

    LargeRegion().play(script)


def test_a_store_that_was_away_briefly_catches_up_from_the_log() -> None:
    async def script(sim: LargeRegion) -> None:
        late, (leader,) = await sim.outage(), sim.stores[0].hosted()
        late.start()
        index = leader.applied_index
        await sim.write_until(lambda: late.hosted() and late.hosted()[0].applied_index > index)
        assert late.node.store.snapshots.installs == 0
        sim.stores[0].node.store.cut_logs()
        assert leader.log.first_index() >= index - 2

    LargeRegion(log_entries_max=1_000).play(script)


@pytest.mark.long(ci=True)
def test_a_store_that_is_away_takes_only_a_part_of_the_budget_for_logs() -> None:
    async def script(sim: LargeRegion) -> None:
        await sim.outage()
        store, (leader,) = sim.stores[0].node.store, sim.stores[0].hosted()
        log, runtime = leader.log, store.runtime
        entries = log.last_index() - log.first_index()
        runtime.options = replace(runtime.options, logs_bytes_max=2 * log.live_bytes)
        store.cut_logs()
        assert log.last_index() - log.first_index() == pytest.approx(entries / 2, abs=2)

    LargeRegion(log_entries_max=1_000).play(script)


@pytest.mark.sample(1)
@pytest.mark.parametrize("cause", ["outage", "empty disk", "move"])
def test_a_large_region_is_copied_once_in_parts_which_join_again(cause, sizes) -> None:
    async def script(sim: LargeRegion) -> None:
        hold_snapshots(sim.network, 0.7)
        leader, target = sim.stores[0], sim.stores[3] if cause == "move" else await sim.outage()
        if cause == "empty disk":
            target.replace_disk()
        if cause == "move":
            leader.node.db.flush()
            learner = Peer(await sim.operator._ids.alloc_id(), target.node_id, PeerRole.LEARNER)
            request = admin_pb2.AddPeerRequest(region_id=1, peer=peer_to_pb(learner), destination=[31, 32, 34])
            await sim.operator.call(leader, "AddPeer", request)
        else:
            target.start()
        while not sim.is_whole_on(target):
            await sim.write()
            if cause == "outage" and not covers_all([peer.region for peer in target.hosted()]):
                assert target.node.waits_for()
            unsent = [copy.size_bytes for copy in leader.node.store.exports.catch_ups if copy.is_unsent]
            assert sum(unsent) <= 2 * PART_BYTES
        assert max(sizes) <= 1.2 * PART_BYTES and DATA_BYTES < sum(sizes) <= 1.2 * DATA_BYTES
        assert "the region is copied in parts" in sim.reasons()
        if cause == "outage":  # Halving would leave parts of any size from half of the limit up.
            assert sum(sizes) / len([size for size in sizes if size]) > 0.7 * PART_BYTES
        await sim.write_until(lambda: not target.node.waits_for())

    LargeRegion().play(script)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("cause", ["outage", "empty disk"])
def test_a_store_says_how_far_it_has_caught_up(cause) -> None:
    async def script(sim: LargeRegion) -> None:
        hold_snapshots(sim.network, 4)
        late, seen = await sim.outage(), {}
        if cause == "empty disk":
            late.replace_disk()
        late.start()
        while len(late.hosted()) < 2 or not covers_all([peer.region for peer in late.hosted()]):
            await sim.write()
            if late.serves and (progress := late.node.link.catch_up.progress).done_bytes:
                seen[sim.loop.time()] = progress
        assert seen
        for at_s, progress in seen.items():
            assert progress.done_bytes + progress.left_bytes == pytest.approx(DATA_BYTES, rel=0.3)
            assert progress.left_s >= 1 and at_s + progress.left_s < sim.loop.time() + 30
        await sim.write_until(lambda: not late.node.link.catch_up.progress.left_bytes)
        assert late.node.stats()["store"]["outdated_ranges"] == 0

    LargeRegion().play(script)


@pytest.mark.long(ci=True)
def test_a_rebuild_finishes_if_its_parts_join_while_the_store_is_down() -> None:
    async def script(sim: LargeRegion) -> None:
        for key in KEYS[50::50]:
            await sim.split(key, for_copy=True)
        emptied = await sim.outage()
        emptied.replace_disk()
        emptied.start()
        while any(region.peer_on(emptied.node_id) for region in sim.regions()):
            await asyncio.sleep(0.01)
        emptied.kill()
        await sim.write(16)
        assert "both regions are being written" in sim.reasons()
        emptied.start()
        await sim.write_until(lambda: sim.is_whole_on(emptied) and not emptied.node.waits_for())

    LargeRegion().play(script)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("missing", ["coordinator", "majority"])
def test_a_region_that_cannot_be_divided_is_copied_in_one_piece(missing, monkeypatch, sizes) -> None:
    async def script(sim: LargeRegion) -> None:
        late = await sim.outage()
        monkeypatch.setattr(
            "nokv.cluster.raftstore.plans.catch_up.DIVIDE_NS", (5 if missing == "coordinator" else 999) * 10**9
        )
        stopped = sim.coordinators if missing == "coordinator" else [sim.stores[1]]
        for process in stopped:
            process.kill()
        late.start()
        while not (late.serves and late.node.store.snapshots.installs):
            await asyncio.sleep(0.1)
        assert sizes[-1] > DATA_BYTES
        for process in stopped:
            process.start()
        await sim.db.timestamp(timeout_s=30)

    LargeRegion().play(script)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("system", ["cluster", "watch"])
def test_regions_join_under_faults(system) -> None:
    outcomes = [run_seed(system, seed, "", False) for seed in range(JOINING_FROM + 1, JOINING_FROM + 7, 2)]
    assert not [outcome for outcome in outcomes if outcome.report is None]
    assert any(outcome.report.faults["joins"] for outcome in outcomes)

"""A store with many busy regions: shared heartbeats, and larger rounds while it is saturated."""

from contextlib import closing

import pytest

from nokv._ext.cluster.command import pack_puts
from nokv.cluster.multiraft import host, renewals
from nokv.cluster.raftstore.replica.rounds import WAIT_TICKS_MAX
from nokv.errors import Corruption
from tests.unit.cluster.raftstore.sim import TICK_S, Sim

KEYS = [b"a", b"b", b"c", b"d"]


class Load:
    """Three stores, of which the first leads one region for each key."""

    def __init__(self, sim):
        self.sim, self.leader = sim, sim.seed({})
        for store_id in (2, 3):
            sim.empty(store_id)
            sim.expand(store_id, 100 * store_id + 1)
        self.regions = {key: sim.split(key)[1].region_id for key in reversed(KEYS)}
        for region_id in self.regions.values():
            sim.lead_both(1, region_id)

    def start(self, *keys):
        """Submit a write of each key, and let the store finish this iteration."""
        answers = [
            self.sim.submit(self.leader, write=True, commands=pack_puts([(key, b"")]), region_id=self.regions[key])
            for key in keys
        ]
        self.sim.loop.run_for(1e-6)
        return answers

    def write(self, *keys):
        answers = self.start(*keys)
        self.sim.loop.run_until(lambda: all(answers))
        assert [answer[0][0] for answer in answers] == [None] * len(keys)

    def write_for(self, ticks, *keys):
        for _ in range(ticks):
            self.write(*keys)
            self.sim.loop.run_for(TICK_S)

    def state(self, key, store_id=1):
        return self.sim.stores[store_id].peer(self.regions[key]).raw.state

    def saturate(self):
        self.leader.busy_clock = self.sim.loop.clock.monotonic_ns
        self.write_for(20, *KEYS)

    def entries_of_writes_behind_a_round(self):
        before = self.state(b"c").log.last_index()
        self.start(b"a", b"b")
        self.start(b"c")
        self.write(b"c")
        self.sim.loop.run_for(TICK_S)
        return self.state(b"c").log.last_index() - before


@pytest.fixture
def load(tmp_path):
    with closing(Sim(tmp_path)) as sim:
        yield Load(sim)
        sim.check()


@pytest.mark.long(ci=True)
def test_writes_gather_behind_a_round_only_while_the_store_is_saturated(load):
    assert load.entries_of_writes_behind_a_round() == 2
    load.saturate()
    assert load.entries_of_writes_behind_a_round() == 1

    before = load.state(b"a").log.last_index()
    load.start(b"a")
    assert load.state(b"a").log.last_index() == before + 1  # A lone write does not wait.

    busy_ns = load.leader.busy_clock()
    load.leader.busy_clock = lambda: busy_ns
    load.write_for(4, *KEYS)
    assert load.entries_of_writes_behind_a_round() == 2


def test_a_region_without_a_quorum_delays_the_others_only_briefly(load):
    load.saturate()
    for store_id in (2, 3):
        follower = load.sim.stores[store_id].host
        follower.remove_group(load.regions[b"a"])
        follower.on_unknown_group = None  # The store would start the replica again.
    (stuck, _), began_ns = load.start(b"a", b"b"), load.sim.loop.clock.monotonic_ns()
    assert load.sim.get([b"d"], region_id=load.regions[b"d"]) == [b""]
    assert load.sim.loop.clock.monotonic_ns() - began_ns < TICK_S * 1e9
    load.write(b"c")
    assert not stuck and load.sim.loop.clock.monotonic_ns() - began_ns < (WAIT_TICKS_MAX + 1) * TICK_S * 1e9


@pytest.mark.sample(1)
@pytest.mark.parametrize("understood", [True, False], ids=["this release", "an earlier release"])
def test_a_rarely_written_region_of_a_busy_store_shares_its_heartbeats(load, monkeypatch, understood):
    if not understood:
        monkeypatch.setattr(host, "RENEWAL", b"unknown")
    load.leader.host._fast_tick_s = 3 * TICK_S  # Each fast tick then finds that the store has had a write.
    load.write_for(2, *KEYS)
    for _ in range(7):
        load.write_for(1, b"a")
        assert all(load.state(b"d", store_id).election_elapsed <= 4 for store_id in (2, 3))
    assert (load.state(b"d").heartbeat_elapsed >= 7) is understood

    load.sim.loop.run_for(30 * TICK_S)
    for region_id in load.regions.values():
        peers = [store.peer(region_id) for store in load.sim.stores.values()]
        assert len({peer.applied.index for peer in peers}) == 1 and all(peer.raw.quiet for peer in peers)
    assert not load.leader.host.loop.busy


@pytest.mark.parametrize("size", [1, 25, 24 * (renewals.ITEMS_MAX + 1)])
def test_a_malformed_renewal_is_refused(size):
    for handle in (renewals.answer_renewal, renewals.take_renewed):
        with pytest.raises(Corruption):
            handle(renewals.RENEWAL + bytes(size), {})

"""Gets that miss the page cache: what a load brings in, and how a read begins again after it."""

import operator
from contextlib import closing
from functools import partial
from random import Random
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

import nokv
from nokv._ext.cluster import command
from nokv._ext.cluster.mvcc import TS_MAX, encode_key, encode_write, versioned_key
from nokv._ext.cluster.protowire import RegionCommands
from nokv._ext.read.view import fetch_for_gets, fetch_for_seeks
from nokv._ext.sst.residency import NotInMemory
from nokv.cluster.keyspace import Keyspace
from nokv.cluster.mvcc import MvccReader
from nokv.cluster.mvcc.locks import KIND_PUT, LockedKeys
from nokv.cluster.mvcc.view import MVCC_FAMILIES, RegionView
from nokv.cluster.raftstore import key_loads
from nokv.cluster.raftstore.key_loads import KeyLoad, KeyLoads
from nokv.cluster.raftstore.kv import checked_reads
from nokv.cluster.raftstore.kv.spanning_read import NOT_READ
from nokv.cluster.raftstore.replica import reads as replica_reads
from tests.support.fakes.executor import StepExecutor
from tests.support.knobs import knobs
from tests.unit.cluster.raftstore.leader import Gate
from tests.unit.cluster.raftstore.sim import Sim
from tests.unit.engine import cold_reads
from tests.unit.engine.cold_reads import KEYS, READS, linux, outcome_without_waiting

cold = cold_reads.cold
LARGE = Random(1).randbytes(100_000)  # it goes to a value file


@linux
@pytest.mark.parametrize(
    ("fetch", "cold"), [(fetch_for_gets, 4), (fetch_for_seeks, 4), (fetch_for_seeks, 2)], indirect=["cold"]
)
def test_a_fetch_leaves_nothing_to_wait_for(cold, fetch):
    def seek(db, key):
        with db.iterator() as iterator:
            return iterator.seek(key) and iterator.key == key

    keys = KEYS[5800:100:-400]
    reads = [partial(seek if fetch is fetch_for_seeks else READS["get"], cold, key) for key in keys]
    assert set(map(outcome_without_waiting, reads)) == {NotInMemory}
    fetch(cold, [(0, key) for key in (b"", *keys, b"\xff")])
    assert set(map(outcome_without_waiting, reads)) == {True}


# -- batches ----------------------------------------------------------------------------------------------------------
class Loader:
    """A store with a table for each family. Each file counts as being on the disk until a read has touched it."""

    def __init__(self, db):
        self.view, self.jobs, self.scheduled, self.done = RegionView(db, promoted=["named"]), [], [], []
        self.loads = KeyLoads(lambda *job: self.jobs.append(job), self.scheduled.append, lambda: 10)

    def add(self, *keys, locked=(), **options):
        self.loads.add(KeyLoad(self.view, locked, keys, partial(self.done.extend, keys), **options))

    def run_jobs(self):
        """End the iteration, run the jobs that have been started, and return their number."""
        while self.scheduled:
            self.scheduled.pop()()
        jobs, self.jobs = self.jobs, []
        for read, done in jobs:
            read()
            done()
        return len(jobs)

    def get(self, key, ts=TS_MAX):
        return outcome_without_waiting(lambda: MvccReader(self.view, LockedKeys()).get_many([key], ts)[0])


@pytest.fixture
def loader(tmp_path):
    with knobs({"_ext.sst.residency.ASKS_PAGE_CACHE": 0}), nokv.open(tmp_path, executor=StepExecutor()) as db:
        lock, write, default, named = (db.family(name, create=True) for name in (*MVCC_FAMILIES, "named"))
        loader = Loader(db)
        commits = {
            versioned_key(b"long", 5): None,
            versioned_key(b"long", 9): b"newer",
            versioned_key(b"short", 5): b"s",
        }
        for family, rows in [
            (db, {b"promoted": b"p", b"large 1": LARGE, b"large 2": LARGE[::-1]}),
            (named, {b"k": b"n"}),
            (lock, {encode_key(b"short"): b"lock"}),
            (write, {key: encode_write(KIND_PUT, 4, value) for key, value in commits.items()}),
            (default, {versioned_key(b"long", 4): b"older"}),
        ]:
            family.put_many(rows)
            db.flush()
        yield loader


def test_the_misses_of_an_iteration_share_one_job(loader):
    named = Keyspace("named", loader.view.engine.family("named").id).wrap(b"k")
    values = {b"promoted": b"p", named: b"n", b"short": b"s", b"long": b"older", b"absent": None}
    for key in values:
        assert loader.get(key, 6) is NotInMemory
        loader.add(key, ts=6, locked={encode_key(b"short")})
    assert loader.run_jobs() == 1 and loader.done == list(values)
    assert {key: loader.get(key, 6) for key in values} == values
    assert outcome_without_waiting(partial(loader.view.family("lock").get, encode_key(b"short"))) == b"lock"
    assert not loader.view.engine._snapshot_sequences()


def test_a_large_request_has_a_batch_of_its_own(loader):
    for keys in ([b"a"], [b"b"] * key_loads.BATCH_KEYS_MAX, [b"c"], [b"d"]):
        loader.add(*keys)
    assert loader.run_jobs() == 3


@pytest.mark.parametrize("bytes_max", [0, len(LARGE)])
def test_large_values_delay_only_their_request_and_end_with_its_answer(loader, bytes_max):
    loader.add(b"large 1", b"large 2", bytes_max=bytes_max)
    loader.add(b"short")
    assert loader.run_jobs() == 1 and loader.done == [b"short"] and loader.get(b"large 1") is NotInMemory
    assert loader.run_jobs() == 1 and len(loader.done) == 3 and loader.get(b"large 1") == LARGE
    assert loader.get(b"large 2") == (NotInMemory if bytes_max else LARGE[::-1])


def test_a_load_that_begins_after_its_deadline_reads_nothing(loader):
    loader.add(b"short", deadline_ns=10)
    assert loader.run_jobs() == 1 and loader.done == [b"short"] and loader.get(b"short") is NotInMemory


# -- reads beside a leadership check ----------------------------------------------------------------------------------
class Leader:
    """A store that leads the regions of the keys a and z. Reads of `on_disk` miss, and the test ends their loads."""

    def __init__(self, sim, monkeypatch):
        self.sim, self.on_disk, self.loads = sim, {b"z"}, []
        sim.seed({b"a": b"1", b"z": b"2"})
        sim.empty(2)
        sim.expand(2, 201)
        self.regions = dict(zip((b"a", b"z"), (region.region_id for region in sim.split(b"m")), strict=True))
        self.at = sim.lead_both(*self.regions.values())
        self.at.store.timestamps.gate = Mock(wraps=Gate(), unreachable=False, bound=0, answered=0, release_all=list)
        assert self.get(b"a") == [b"1"]  # this finds the store that answers checks
        get_many = MvccReader.get_many

        def get_or_miss(reader, keys, *arguments, **options):
            if self.on_disk.intersection(keys):
                raise NotInMemory
            return get_many(reader, keys, *arguments, **options)

        monkeypatch.setattr(MvccReader, "get_many", get_or_miss)
        for module in (checked_reads, replica_reads):  # no other read misses
            monkeypatch.setattr(module, "without_waiting", operator.call)
        monkeypatch.setattr(KeyLoads, "add", self.loads.append)
        monkeypatch.setattr(checked_reads, "LOAD_WAIT_S", 1.0)

    def get(self, *keys):
        """Send a request, let a little time pass, and return the list that receives its values or its error."""
        answer, region = [], self.at.peer(self.regions[keys[0]]).region
        group = RegionCommands(
            command.pack_gets(list(keys)),
            region.region_id,
            self.at.store_id,
            region.epoch.conf_version,
            region.epoch.version,
        )
        group.key_regions = tuple(map(self.regions.get, keys))

        def reply(_request, error, results, _ts):
            answer.extend([error] if error else command.unpack_results(results))

        admission = self.at.store.admission
        submit = admission.submit_spanning if len(keys) > 1 else admission.submit
        submit(group, reply, SimpleNamespace(full=False, unsent_bytes=0))
        self.sim.loop.run_for(0.05)
        return answer

    def end_loads(self):
        self.on_disk.clear()
        while self.loads:
            self.loads.pop().done()
        self.sim.loop.run_for(0.05)


@pytest.fixture
def leader(tmp_path, monkeypatch):
    with closing(Sim(tmp_path)) as sim:
        yield Leader(sim, monkeypatch)


def test_a_read_of_several_regions_is_answered_whole_and_as_of_the_end_of_its_load(leader):
    answer = leader.get(b"a", b"z")
    assert not answer and len(leader.loads) == 1 and leader.get(b"a") == [b"1"]
    leader.sim.put({b"a": b"new"}, leader.at, leader.regions[b"a"])
    leader.end_loads()
    leader.sim.loop.run_for(1.0)
    assert answer == [b"new", b"2"]


@pytest.mark.parametrize("keys", [[b"z"], [b"a", b"z"]])
def test_a_check_from_before_the_load_confirms_nothing(leader, keys):
    answer = leader.get(*keys)
    leader.sim.stores[3 - leader.at.store_id].crash()
    leader.end_loads()
    leader.sim.loop.run_until(lambda: bool(answer))
    assert b"2" not in answer


@pytest.mark.parametrize("keys", [[b"z"], [b"a", b"z"]])
def test_a_cold_store_asks_for_no_check_before_the_load(leader, keys):
    first, checks = leader.get(*keys), leader.at.host.checked_reads
    second = leader.get(*keys)
    assert leader.at.host.checked_reads == checks > 0
    leader.end_loads()
    assert first == second == [b"1", b"2"][-len(keys) :]


def test_a_slow_disk_holds_up_other_regions_only_briefly(leader, monkeypatch):
    monkeypatch.setattr(checked_reads, "OVERDUE_LOADS_MAX", 1)
    answer = leader.get(b"a", b"z")
    leader.sim.loop.run_for(1.0)
    assert answer == leader.get(b"a", b"z") == [b"1", NOT_READ] and len(leader.loads) == 1
    leader.end_loads()
    leader.on_disk.add(b"z")
    assert answer == [b"1", NOT_READ] and not leader.get(b"a", b"z")

"""The index of commits that serves watchers: its ranges, its fills, and what it forgets.

The engine is real. The test runs the store's background work by hand.
"""

from random import Random
from types import SimpleNamespace

import pytest

import nokv
from nokv._ext.base.batch import WriteBatch
from nokv._ext.cluster.mvcc import TS_MAX, encode_write, versioned_key
from nokv.cluster.mvcc import MVCC_FAMILIES
from nokv.cluster.mvcc.locks import KIND_PUT
from nokv.cluster.mvcc.view import RegionView
from nokv.cluster.raftstore.data import commit_index
from nokv.cluster.raftstore.data.commit_index import delete_index, stored_indexes
from nokv.cluster.raftstore.meta.localmeta import FAMILY_LOCAL
from nokv.cluster.raftstore.watch import indexes
from nokv.cluster.raftstore.watch.indexes import FORGET_NS, MARK_NS, CommitIndexes
from nokv.errors import Busy, Corruption, ReadOnly
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.files import CrashFiles
from tests.unit.cluster.raftstore.stepped_runtime import SteppedRuntime


class Replica:
    hosted = is_leader = True

    def __init__(self, store):
        self.store, self.applied = store, SimpleNamespace(max_ts=0)
        self.applier = SimpleNamespace(index=None, view=RegionView(store.db))

    @property
    def index(self):
        return self.store.indexes.of(self)

    def commit(self, ts, *keys):
        """Apply a batch as the applier does."""
        batch = WriteBatch()
        for key in keys:
            batch.put(versioned_key(key, ts), encode_write(KIND_PUT, ts, b""), self.store.db.family("write").id)
        if self.applier.index is not None:
            self.applier.index.add_rows(batch)
        self.store.db.write(batch)
        self.applied.max_ts = max(self.applied.max_ts, ts)

    def watch(self, low, high, after_ts):
        return self.index.range_for(low, high, after_ts, self.applied.max_ts)

    def fill(self, low, high, after_ts):
        self.store.indexes.fill(self, indexed := self.watch(low, high, after_ts), after_ts, self.store.on_filled)
        return indexed

    def rows(self, after_ts=0, first_key=b""):
        return list(self.index.rows(self.store.db, after_ts, first_key))


class IndexingStore(SteppedRuntime):
    def __init__(self, db):
        super().__init__()
        self.db, self.now, self.filled = db, 0, []
        self.timestamps = SimpleNamespace(safe_point=0)
        self.start()

    def start(self):
        self.replicas = [Replica(self), Replica(self)]
        self.indexes = CommitIndexes(self.db, self, self.timestamps, self)

    def on_filled(self, _peer, indexed, error):
        self.filled.append((indexed, error))

    def all_hosted(self):
        return [replica for replica in self.replicas if replica.hosted]

    def now_ns(self):
        return self.now

    def tick(self, after_ns=0):
        self.now += after_ns
        self.indexes.tick()


@pytest.fixture
def store():
    with nokv.open("db", files=CrashFiles(), executor=StepExecutor(inline=True)) as db:
        for name in (*MVCC_FAMILIES, FAMILY_LOCAL):
            db.family(name, create=True)
        yield IndexingStore(db)


@pytest.fixture
def replica(store):
    return store.replicas[0]


def raising(error):
    def function(*_arguments):
        raise error

    return function


# -- ranges and new commits -------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("high", "asked", "is_shared"),
    [
        (b"m", (b"c", b"d", 10), True),
        (b"m", (b"d", b"m", 11), True),
        (b"m", (b"c", b"m", 0), True),
        (b"m", (b"d", b"e", 9), False),
        (b"m", (b"b", b"d", 10), False),
        (b"m", (b"d", b"n", 10), False),
        (b"m", (b"d", b"", 10), False),
        (b"", (b"d", b"", 10), True),
        (b"", (b"d", b"z", 10), True),
        (b"", (b"b", b"", 10), False),
    ],
)
def test_a_watcher_shares_a_range_only_if_that_has_its_keys_and_its_commits(replica, high, asked, is_shared):
    replica.commit(10, b"a")
    first = replica.watch(b"c", high, 10)
    assert (replica.watch(*asked) is first) == is_shared


def test_a_watcher_shares_a_range_whose_fill_will_bring_its_commits(replica):
    replica.commit(10, b"a")
    wide = replica.fill(b"", b"", 5)
    assert replica.watch(b"a", b"b", 5) is wide and replica.watch(b"a", b"b", 4) is not wide


def test_new_commits_are_indexed_from_the_first_request_for_their_range(replica):
    keys = (b"a", b"b", b"c", b"x", b"z")
    assert replica.rows() == []
    replica.commit(1, *keys)
    replica.watch(b"b", b"c", 1)
    replica.commit(2, *keys)
    replica.watch(b"x", b"", 2)
    replica.commit(3, *keys)
    assert replica.rows() == [(2, b"b"), (3, b"b"), (3, b"x"), (3, b"z")]
    assert replica.rows(2) == replica.rows()[1:] and replica.rows(2, b"x") == replica.rows()[2:]
    assert replica.rows(3) == replica.rows(TS_MAX) == []


def test_the_touched_keys_are_reported_once_unless_they_are_too_many(replica, monkeypatch):
    monkeypatch.setattr(commit_index, "TOUCHED_MAX", 2)
    replica.watch(b"b", b"", 0)
    replica.commit(1, b"a", b"d")
    replica.commit(2, b"b", b"c")
    assert [replica.index.take_touched() for _ in range(2)] == [[b"b", b"c", b"d"], []]
    replica.commit(3, b"b", b"c", b"d")
    replica.commit(4, b"e")
    assert [replica.index.take_touched() for _ in range(2)] == [None, []]
    assert len(replica.rows(2)) == 4


def test_the_indexes_of_two_replicas_keep_their_rows_apart(store):
    for replica, key in zip(store.replicas, (b"a", b"b"), strict=True):
        replica.watch(b"", b"", 0)
        replica.commit(1, key)
    first, second = store.replicas
    assert (first.rows(), second.rows()) == ([(1, b"a")], [(1, b"b")])
    assert stored_indexes(store.db) == [first.index.number, second.index.number]
    delete_index(store.db, first.index.number)
    assert (first.rows(), second.rows()) == ([], [(1, b"b")])


# -- fills ------------------------------------------------------------------------------------------------------------
def test_a_fill_goes_in_steps_and_serves_all_watchers_of_its_range(store, replica, monkeypatch):
    monkeypatch.setattr(commit_index, "FILL_ENTRIES", 2)
    for ts in (1, 2, 3):
        replica.commit(ts, b"a", b"b", b"c", b"d")
    indexed = replica.fill(b"b", b"d", 1)
    assert replica.fill(b"b", b"d", 2) is indexed and (len(store.jobs), indexed.floor) == (1, 3)
    replica.commit(4, b"c")
    assert store.work() > 1 and store.filled == [(indexed, None)]
    assert replica.rows() == [(2, b"b"), (2, b"c"), (3, b"b"), (3, b"c"), (4, b"c")]
    assert (indexed.floor, indexed.fill, store.indexes.fills) == (1, None, 1)
    assert not store.db._snapshot_sequences()


@pytest.mark.parametrize(
    ("error", "reported"), [(Busy("full"), Busy), (ReadOnly("full"), Busy), (Corruption("damaged"), Corruption)]
)
def test_a_fill_that_has_failed_is_reported_and_goes_on_at_the_next_request(store, replica, error, reported):
    replica.commit(2, b"a")
    indexed = replica.fill(b"", b"", 1)
    store.jobs.pop()[1](None, error)
    assert [type(error) for _, error in store.filled] == [reported] and (indexed.floor, store.jobs) == (2, [])
    replica.fill(b"", b"", 1)
    store.work()
    assert store.filled[1:] == [(indexed, None)] and (replica.rows(), store.indexes.fills) == ([(2, b"a")], 1)


@pytest.mark.parametrize("change", ["lost leadership", "another index"])
def test_a_fill_writes_nothing_after_its_replica_has_changed(store, replica, change):
    replica.commit(2, b"a")
    replica.fill(b"", b"", 1)
    if change == "lost leadership":
        replica.is_leader = False
    else:
        replica.applier.index = None
    assert (store.work(), store.filled, stored_indexes(store.db)) == (1, [], [])


def skipped_sequence(replica, after_ts):
    """Return the sequence up to which a new fill after this timestamp skips the engine's tables."""
    replica.applier.index = None
    return replica.fill(b"", b"", after_ts).fill.old_sequence


def test_a_fill_skips_only_what_was_written_before_its_first_commit(store):
    first, second = store.replicas
    sequences = {}
    for replica, ts in ((first, 10), (second, 20), (first, 30)):
        replica.commit(ts, b"a")
        sequences[ts] = store.db.sequence
        store.tick(MARK_NS)
    wanted = [0, sequences[10], sequences[10], sequences[20], sequences[30]]
    assert [skipped_sequence(second, ts) for ts in (9, 10, 19, 20, 99)] == wanted
    first.hosted = False  # its commit at 30 is still in the tables
    second.commit(21, b"a")
    store.tick(MARK_NS)
    assert skipped_sequence(second, 29) == sequences[20]
    store.indexes.data_arrived()
    assert skipped_sequence(second, 99) == 0


def test_the_engines_sequence_is_sampled_at_intervals_and_old_samples_are_thinned_out(store, replica, monkeypatch):
    monkeypatch.setattr(indexes, "MARKS_MAX", 8)
    sequences = {}
    for ts in range(1, 9):
        replica.commit(ts, b"a")
        store.tick(MARK_NS)
        store.tick(MARK_NS)  # an idle store takes no sample
        sequences[ts] = store.db.sequence
    replica.commit(9, b"a")
    store.tick(MARK_NS - 1)
    sampled = [sequences[ts] for ts in (1, 1, 3, 3, 5, 6, 7, 8, 8)]
    assert [skipped_sequence(replica, ts) for ts in range(1, 10)] == sampled


# -- forgetting -------------------------------------------------------------------------------------------------------
def test_rows_go_only_below_both_the_safe_point_and_the_slowest_watcher(replica):
    indexed = replica.watch(b"", b"", 0)
    for safe_point, positions, floor in [(3, (), 0), (3, (2, 5), 2), (3, (5,), 3), (4, (), 4), (1, (), 4)]:
        for ts in range(replica.applied.max_ts + 1, replica.applied.max_ts + 6):
            replica.commit(ts, b"", b"a")
        for after_ts in positions:
            replica.watch(b"", b"", after_ts)
        replica.index.forget(safe_point)
        assert (indexed.floor, replica.rows()[0]) == (floor, (floor + 1, b""))


def test_an_index_without_new_rows_writes_nothing_when_it_forgets(store, replica):
    def writes_to_forget(safe_point):
        replica.watch(b"a", b"b", 99)
        before = store.db.sequence
        replica.index.forget(safe_point)
        return store.db.sequence > before

    assert not writes_to_forget(1)
    replica.commit(2, b"a")
    assert [writes_to_forget(safe_point) for safe_point in (0, 2, 3)] == [False, True, False]
    replica.commit(4, b"not watched")
    assert not writes_to_forget(4)


def test_the_rows_of_a_fill_stay_while_it_runs_and_are_forgotten_afterwards(store, replica, monkeypatch):
    monkeypatch.setattr(commit_index, "FILL_ENTRIES", 1)
    replica.commit(5, b"a", b"b", b"c")
    indexed = replica.fill(b"", b"", 1)
    replica.index.forget(9)
    work, done = store.jobs.pop()
    done(work(), None)
    replica.index.forget(9)
    store.work()
    assert replica.rows() == [(5, b"a"), (5, b"b"), (5, b"c")] and replica.watch(b"", b"", 9) is indexed
    replica.index.forget(9)
    assert (replica.rows(), indexed.floor) == ([], 9)


def test_a_range_goes_when_it_is_not_asked_for_and_the_safe_point_has_passed_its_watchers(replica):
    for key, after_ts in ((b"a", 4), (b"b", 5), (b"b", 1), (b"c", 1)):
        replica.watch(key, key + b"z", after_ts)
    replica.index.forget(5)
    replica.commit(6, b"a", b"b", b"c")
    replica.watch(b"c", b"cz", 1)
    replica.index.forget(5)
    replica.commit(7, b"a", b"b", b"c")
    assert replica.rows() == [(6, b"a"), (6, b"b"), (6, b"c"), (7, b"b"), (7, b"c")]


def test_a_fill_that_has_stopped_does_not_keep_its_range(store, replica):
    replica.commit(5, b"a")
    replica.fill(b"", b"", 1)
    store.jobs.pop()[1](None, Busy("full"))
    for _ in range(2):
        replica.index.forget(9)
    assert replica.index.ranges == {}


def test_an_index_without_watchers_ends_after_two_intervals(store):
    idle, watched = store.replicas
    for replica in store.replicas:
        replica.watch(b"", b"", 0)
        replica.commit(9, b"a")
    store.timestamps.safe_point = 5
    for after_ns in (FORGET_NS - 1, 1, FORGET_NS - 1):
        store.tick(after_ns)
        assert len(stored_indexes(store.db)) == 2
    watched.watch(b"", b"", 0)
    store.tick(1)
    assert idle.applier.index is None and stored_indexes(store.db) == [watched.index.number]


@pytest.mark.parametrize("change", ["removed", "index dropped", "index replaced", "restart"])
def test_the_rows_of_an_index_that_has_ended_are_deleted_when_the_engine_has_room(store, replica, change, monkeypatch):
    replica.watch(b"", b"", 0)
    replica.commit(1, b"a")
    if change == "removed":
        replica.hosted = False
    elif change == "restart":
        store.start()
    else:
        replica.applier.index = None
    successor = replica if change == "index replaced" else store.replicas[1]
    successor.watch(b"", b"", 1)
    successor.commit(2, b"b")
    with monkeypatch.context() as patch:
        patch.setattr(indexes, "delete_index", raising(Busy("full")))
        store.tick(FORGET_NS)
    assert len(stored_indexes(store.db)) == 2
    store.tick()
    assert stored_indexes(store.db) == [successor.index.number] and successor.rows() == [(2, b"b")]


def test_an_index_after_a_restart_sees_none_of_the_rows_of_the_earlier_process(store):
    for replica in store.replicas:
        replica.watch(b"", b"", 0)
        replica.commit(1, b"a")
    store.start()
    assert [replica.rows() for replica in store.replicas] == [[], []]


def test_earlier_ranges_add_no_work_to_a_new_one_and_only_the_latest_idle_ones_stay(replica, monkeypatch):
    for number in range(500):
        replica.watch(b"%03d" % number, b"%03d." % number, number)
    encoded, encode = [], commit_index.encode_key
    monkeypatch.setattr(commit_index, "encode_key", lambda key: encoded.append(key) or encode(key))
    monkeypatch.setattr(commit_index.IndexedRange, "contains", raising(AssertionError("a range was searched")))
    replica.watch(b"new", b"nex", 500)
    replica.commit(501, b"new")
    assert len(encoded) < 5
    for _ in range(2):
        replica.index.forget(0)
    replica.commit(502, b"000", b"499")
    assert len(replica.index.ranges) == commit_index.IDLE_RANGES_MAX
    assert replica.rows() == [(501, b"new"), (502, b"499")]


def test_exactly_the_keys_of_overlapping_ranges_are_indexed(replica):
    keys = [b"", *(b"%d" % number for number in range(10))]
    for seed in range(60):
        random, watched = Random(seed), set()
        replica.applier.index = None
        for ts in range(1, 6):
            low, high = random.sample(keys, 2)
            replica.watch(low, high, 0)
            watched |= {key for key in keys if low <= key and (not high or key < high)}
            replica.commit(ts, *keys)
            assert [key for _, key in replica.rows(ts - 1)] == sorted(watched), seed

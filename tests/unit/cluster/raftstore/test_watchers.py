"""The steps that a store takes for a watcher on its event loop are bounded, and never wait for the disk."""

import pytest

import nokv
from nokv._ext.cluster.command import pack_reads
from nokv._ext.cluster.mvcc import TS_MAX, encode_write, versioned_key
from nokv._ext.sst.residency import NotInMemory
from nokv.cluster.mvcc.changes import SCAN_CHANGES, WITH_UNDATED, decode_page
from nokv.cluster.mvcc.locks import KIND_PUT
from nokv.cluster.mvcc.requests import StepKind
from nokv.cluster.raftstore.data.commit_index import CommitIndex, stored_indexes
from nokv.cluster.raftstore.watch import watchers
from nokv.errors import Busy
from tests.unit.cluster.raftstore.steps import LONG, do

from .sim import Sim


@pytest.fixture
def sim(tmp_path):
    sim = Sim(tmp_path)
    sim.seed({})
    yield sim
    sim.close()


def ask(sim, after_ts, **fields):
    return sim.submit(sim.leader(), write=False, commands=pack_reads([(b"k", b"l", after_ts, SCAN_CHANGES)]), **fields)


def watched_from(sim):
    """Make the leader index the range, and return a timestamp to ask from."""
    timestamp = sim.put({b"a": b""})
    page_of(sim, ask(sim, timestamp, read_ts=timestamp))
    return timestamp


def page_of(sim, answer):
    sim.loop.run_until(lambda: bool(answer))
    ((error, packed, _),) = answer
    assert error is None
    return decode_page(packed)


@pytest.mark.parametrize("flag", [0, WITH_UNDATED])
def test_undated_spans_go_only_to_a_client_that_asks_for_them(sim, flag):
    """A client that has not asked for them would take a page with spans for a malformed one."""
    before_ts = watched_from(sim)
    put_ts = sim.put({b"k": b"v"})
    sim.leader().peer().applied.undated = ((before_ts - 1, put_ts + 1),)
    commands = pack_reads([(b"k", b"l", before_ts, SCAN_CHANGES | flag)])
    page = page_of(sim, sim.submit(sim.leader(), write=False, commands=commands, read_ts=put_ts))
    assert page.undated == (((before_ts, put_ts),) if flag else ())


@pytest.mark.parametrize("prefix", [b"k", b"z"])
def test_many_locks_in_the_watched_range_are_left_to_another_thread(sim, monkeypatch, prefix):
    count = watchers.RANGE_LOCKS_MAX + 1
    before_ts = watched_from(sim)
    put_ts = sim.put({b"k": b"v"})
    earliest = do(sim, StepKind.PREWRITE, put_ts + 1, *(b"%s%05d" % (prefix, number) for number in range(count))).ts
    last_ts = sim.put({b"a": b""})

    with monkeypatch.context() as patch:
        patch.setattr(watchers, "decode_lock", None)
        answer = ask(sim, before_ts, read_ts=last_ts)
    assert bool(answer) == (prefix == b"z")
    page = page_of(sim, answer)
    assert page.changes == [(put_ts, b"k", b"v", None)]
    if prefix == b"k":
        assert (page.resolved_ts, page.lock.lock[0]) == (earliest - 1, b"k00000")
    else:
        assert (page.resolved_ts, page.lock) == (last_ts, None)


def test_a_value_that_has_left_the_memory_is_read_by_another_thread(sim, monkeypatch):
    def on_disk(*_):
        raise NotInMemory

    before_ts = watched_from(sim)
    put_ts = sim.put({b"k": LONG})
    with monkeypatch.context() as patch:
        patch.setattr(watchers, "value_of", on_disk)
        answer = ask(sim, before_ts)
    assert not answer
    assert page_of(sim, answer)[:3] == ([(put_ts, b"k", LONG, None)], b"l", put_ts)


def test_a_joined_region_takes_the_watchers_of_its_parts_up_to_a_limit(sim, monkeypatch):
    before_ts = watched_from(sim)
    answers = [ask(sim, before_ts) for _ in range(5000)]
    assert not any(answers)
    monkeypatch.setattr(watchers, "WAITING_MAX", len(answers))
    ((error, _, _),) = ask(sim, before_ts)
    assert isinstance(error, Busy)
    put_ts = sim.put({b"k": b"v"})
    assert all(page_of(sim, answer).changes == [(put_ts, b"k", b"v", None)] for answer in answers)


def test_a_fill_sorts_the_commits_by_time_and_skips_older_tables(tmp_path):
    with nokv.open(tmp_path / "db") as db:
        lock, write, default, _ = (db.family(name, create=True) for name in ("lock", "write", "default", "local"))

        def commit(key, timestamp):
            write.put(versioned_key(key, timestamp), encode_write(KIND_PUT, timestamp, b""))

        def filled(number, old_sequence):
            index = CommitIndex(db, number, (lock.id, write.id, default.id))
            indexed = index.range_for(b"b", b"", 5, TS_MAX)
            fill = index.begin_fill(indexed, 5, old_sequence)
            while indexed.fill is not None:
                index.write_rows(indexed, fill, *index.find_rows(indexed, fill, db.sequence))
            return list(index.rows(db, 5, b""))

        commit(b"old table", 6)
        db.flush()
        old_sequence = db.sequence
        for key, timestamp in [(b"a", 9), (b"b", 9), (b"c", 5), (b"c", 7), (b"new table", 8)]:
            commit(key, timestamp)
        db.flush()
        commit(b"memory", 7)
        newer = [(7, b"c"), (7, b"memory"), (8, b"new table"), (9, b"b")]
        assert filled(1, old_sequence) == newer
        assert filled(2, 0) == [(6, b"old table"), *newer]
        assert stored_indexes(db) == [1, 2]

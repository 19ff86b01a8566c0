"""The steps that a store takes for a watcher on its event loop are bounded, and never wait for the disk."""

import pytest

from nokv._ext.cluster.command import pack_reads
from nokv._ext.sst.residency import NotInMemory
from nokv.mvcc.changes import SCAN_CHANGES, decode_page
from nokv.mvcc.requests import StepKind
from nokv.raftstore import watchers

from .sim import Sim
from .test_transactions import LONG, do


@pytest.fixture
def sim(tmp_path):
    sim = Sim(tmp_path)
    sim.seed({})
    yield sim
    sim.close()


def ask(sim, after_ts, **fields):
    return sim.submit(sim.leader(), write=False, commands=pack_reads([(b"k", b"l", after_ts, SCAN_CHANGES)]), **fields)


def page_of(sim, answer):
    sim.loop.run_until(lambda: bool(answer))
    ((error, packed, _),) = answer
    assert error is None
    return decode_page(packed)


@pytest.mark.parametrize("prefix, count", [(b"k", watchers.RANGE_LOCKS_MAX + 1), (b"z", watchers.STORE_LOCKS_MAX + 1)])
def test_the_locks_of_a_large_transaction_are_left_to_another_thread(sim, monkeypatch, prefix, count):
    before_ts = sim.put({b"a": b""})
    put_ts = sim.put({b"k": b"v"})
    earliest = do(sim, StepKind.PREWRITE, put_ts + 1, *(b"%s%05d" % (prefix, number) for number in range(count))).ts
    last_ts = sim.put({b"a": b""})

    with monkeypatch.context() as patch:
        patch.setattr(watchers, "decode_lock", None)
        answer = ask(sim, before_ts, read_ts=last_ts)
    assert not answer
    page = page_of(sim, answer)
    assert page.changes == [(put_ts, b"k", b"v", None)]
    if prefix == b"k":
        assert (page.resolved_ts, page.lock.lock[0]) == (earliest - 1, b"k00000")
    else:
        assert (page.resolved_ts, page.lock) == (last_ts, None)


def test_a_value_that_has_left_the_memory_is_read_by_another_thread(sim, monkeypatch):
    def on_disk(*_):
        raise NotInMemory

    before_ts = sim.put({b"a": b""})
    put_ts = sim.put({b"k": LONG})
    with monkeypatch.context() as patch:
        patch.setattr(watchers, "value_of", on_disk)
        answer = ask(sim, before_ts)
    assert not answer
    assert page_of(sim, answer)[:3] == ([(put_ts, b"k", LONG, None)], b"l", put_ts)

"""An error in a read fails that read, and only a broken invariant ends the store."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from nokv._ext.cluster import command
from nokv.cluster.mvcc import MvccReader
from nokv.errors import Corruption, InvariantError, Unavailable
from tests.sim.cluster.stage import A, Z, play
from tests.unit.cluster.raftstore.sim import Sim


@pytest.fixture
def sim(tmp_path: Path) -> Iterator[Sim]:
    sim = Sim(tmp_path)
    sim.seed({b"k": b"v"})
    yield sim
    sim.close()


def failing(error: Exception):
    def read(*_arguments, **_options):
        raise error

    return read


@pytest.mark.parametrize(
    ("error", "reported"),
    [(OverflowError("a bug"), Unavailable), (MemoryError("full"), Unavailable), (Corruption("damaged"), Corruption)],
)
def test_an_error_fails_only_its_own_read(sim: Sim, monkeypatch, caplog, error, reported) -> None:
    store = sim.leader()
    monkeypatch.setattr(MvccReader, "scan_packed", failing(error))
    scan = sim.submit(store, write=False, commands=command.pack_scan(b"", b"", 0))
    assert sim.get([b"k"]) == [b"v"]  # in the same round
    ((found, _, _),) = scan
    assert type(found) is reported and str(error) in str(found)
    logged = [record.exc_info[1] for record in caplog.records if record.exc_info]
    assert logged == ([] if reported is Corruption else [error])
    sim.put({b"k": b"new"})
    assert store.fatal is None and store.peer().requests.outstanding == 0


def test_a_broken_invariant_ends_the_store(sim: Sim, monkeypatch) -> None:
    store = sim.leader()
    store.may_die = True
    monkeypatch.setattr(MvccReader, "scan_packed", failing(InvariantError("tables overlap")))
    sim.submit(store, write=False, commands=command.pack_scan(b"", b"", 0))
    sim.loop.run_until(lambda: store.fatal is not None)
    assert "tables overlap" in str(store.fatal)


def test_a_client_retries_a_get_that_has_failed(monkeypatch) -> None:
    """These gets are first read beside the leadership check, and then in the queue of their region."""
    get_many, failures = MvccReader.get_many, []

    def flaky(*arguments, **options):
        if failures:
            raise failures.pop()
        return get_many(*arguments, **options)

    async def script(stage):
        db = await stage.client()
        await db.put(A, b"v")
        failures.extend([OverflowError("a bug")] * 6)
        assert await db.get_many([A, Z]) == [b"v", None]
        assert not failures

    monkeypatch.setattr(MvccReader, "get_many", flaky)
    monkeypatch.setattr(
        "nokv.cluster.raftstore.replica.reads.logger.disabled", True
    )  # a traceback would fail the simulation
    play(script)

"""The question to all regions that precedes the removal of outcomes. tests/sim/cluster/percolator.py tests the rest."""

import pytest

from nokv.client.txn.locks import lock_owners
from nokv.cluster.mvcc.requests import LockRanges, Prewrite
from nokv.cluster.raftstore.data import scans
from nokv.errors import Corruption
from tests.sim.cluster.stage import A, Z, play


def test_the_owners_of_locks_on_keys_and_ranges_are_found(monkeypatch):
    async def script(stage):
        db = await stage.client()
        backend = db.backend
        deadline = backend.deadlines.deadline(None)
        first, second = await db.timestamp(), await db.timestamp()
        assert await lock_owners(backend.sender) == set()
        await backend.steps.one(A, Prewrite(first, [(A, b"")], primary=A, lock_ttl_ms=9000), deadline)
        await backend.steps.one(Z, LockRanges(second, [(Z, Z + b"+")], primary=A, lock_ttl_ms=9000), deadline)
        monkeypatch.setattr(scans, "ROWS_PER_SLICE", 1)
        assert await lock_owners(backend.sender) == {first, second}

        monkeypatch.setattr(scans, "SCAN_LOCK_OWNERS", None)  # The store now answers with the locks themselves.
        with pytest.raises(Corruption):
            await lock_owners(backend.sender)

    play(script)

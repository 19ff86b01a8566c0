"""The promotion of a directory that is larger than a part, with real processes."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

import nokv
from nokv.admin.blocking import AdminClient
from nokv.local.migration import MigrationRun
from nokv.local.summary import Summary
from nokv.operator.leader import Waiter
from nokv.region import PeerRole

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]


@pytest.mark.long(ci=True)
def test_a_killed_leader_or_command_repeats_no_finished_part(tmp_path: Path) -> None:
    rng, reports = random.Random(1), []
    with nokv.open(tmp_path / "data", table_bytes=128 << 10) as db:
        db.put_many((b"%05d" % number, rng.randbytes(1000)) for number in range(3000))
        db.family("other", create=True).put_many((b"%05d" % number, rng.randbytes(1000)) for number in range(3000))
        db.compact()
        db.delete(b"00700")

    def said(line: str) -> None:
        if line.strip().startswith("part "):
            reports.append(line)
            if len(reports) == 2:
                job.running.kill("store-1")
                job.running.start("store-1")
            elif len(reports) == 3:
                raise KeyboardInterrupt

    job = MigrationRun(tmp_path / "data", tmp_path / "cluster", Summary("test", said), waiter=Waiter(60.0, 0.02))
    job.part_bytes = 2 << 20
    try:
        job.promote()
        job.control(meta_roots=1)
        job.serve()
        job.stores(2)
        with pytest.raises(KeyboardInterrupt):
            job.expand()
        job.expand()
        with AdminClient(job.running.get("store-3").address) as store:
            regions = store.hosted_regions()
        assert len(regions) == len(reports) >= 4
        assert all([peer.role for peer in region.peers] == [PeerRole.VOTER] * 3 for region in regions)
        assert "min left" in reports[0] and "min left" not in reports[-1]
        assert len(job.replica_digests()) == 3
        assert job.compare_with_seed().keys == 5999
        job.expand()
        assert len(regions) == len(reports)
        assert not (tmp_path / "data" / "seed-snapshot").exists()
    finally:
        job.stop()

"""The promotion of a directory that is larger than a part, with real processes."""

import json
import random
from pathlib import Path

import pytest

import nokv
from nokv.admin.core.system import connect_admin
from nokv.local.promote.goal import MigrationGoal
from nokv.local.promote.host import LocalHost
from nokv.local.promote.run import MigrationRun
from nokv.local.promote.summary import Summary
from nokv.rpc.region import PeerRole
from tests.e2e.helpers.commands import ok
from tests.support.admin import AdminClient, entered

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

    job = MigrationRun(
        LocalHost(), tmp_path / "data", tmp_path / "cluster", Summary("test", said), MigrationGoal(meta_roots=1)
    )
    job.part_bytes = 2 << 20
    try:
        with entered(job.serving(connect_admin())) as run:
            with pytest.raises(KeyboardInterrupt):
                run(job.expand())
            run(job.expand())
            run(job.verify())
        with AdminClient(job.running.get("store-3").address) as store:
            regions = store.hosted_regions()
        assert len(regions) == len(reports) >= 4
        assert all([peer.role for peer in region.peers] == [PeerRole.VOTER] * 3 for region in regions)
        assert "min left" in reports[0] and "min left" not in reports[-1]
        assert len(job.summary.facts["digests"]) == 3
        assert job.summary.stages[-1]["details"]["keys"] == 5999
        connect_admin().run(lambda _: job.expand())
        assert len(regions) == len(reports)
        assert not (tmp_path / "data" / "seed-snapshot").exists()
        _the_single_steps_name_the_other_parts(job, len(regions))
    finally:
        job.stop()


def _the_single_steps_name_the_other_parts(job: MigrationRun, parts: int) -> None:
    at = ("--workdir", job.workdir, "--addr", job.running.get("store-1").address)
    ok("migrate", "transfer-leader", *at, "--peer", 201)
    drain = f"nokv store drain 1 --db {job.running.coordinator_addresses[0]}"
    removed = ok("migrate", "remove-peer", *at, "--peer", 101, "--confirm", "peer-101", "--target-addr", at[-1])
    assert f"{parts - 1} other regions" in removed and drain in removed
    report = json.loads(ok("migrate", "report", *at, "--json"))
    assert len(report["cluster"]["regions"]) == parts - 1 and drain in report["next_steps"][0]

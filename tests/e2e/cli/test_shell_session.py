"""The session of the docs on a terminal of 60 columns, and then the way back from the cluster that it
made."""

import json
import re
from pathlib import Path

import pytest

import nokv
from nokv.local.cluster import LocalCluster
from scripts.dev.record_shell import DESIGN, GUIDE, blocks_of, record, shell_on_data
from tests.e2e.cli.typing_in import typed
from tests.e2e.helpers.commands import ok
from tests.support.terminal import Terminal

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]


@pytest.mark.long(ci=True)
def test_the_recorded_session(tmp_path: Path) -> None:
    with shell_on_data(tmp_path, 60) as terminal:
        directory, promotion, split, loss, recovery, top = blocks = record(terminal)
        assert (typed(directory), typed(split)) == (typed(blocks_of(GUIDE)[0]), typed(blocks_of(DESIGN)[0]))
        assert not re.search("error:|uncertain:|…", "\n".join(blocks[1:])), blocks
        assert "a client reads exactly what the directory held" in promotion
        for step in ("route", "leader", "read index", "apply", r"level \d", "block"):
            assert re.search(rf"(?m)^{step} +[\d.]+ [µm]?s ", split), step
        assert '"credit": 70' in loss and "2 of 3 stores up" in loss
        assert recovery.count("3 equal replicas, 5,000 keys") == 2 and "3 of 3 stores up" in top
        cluster = LocalCluster.load(tmp_path / "data.cluster")
        _a_conflict(terminal, cluster)
        _a_marked_moment(cluster, tmp_path)
        _a_replica_stays_without_its_name(terminal, cluster)


def _a_conflict(terminal: Terminal, cluster: LocalCluster) -> None:
    for line in ("begin", "get user:0002", "put user:0002 {}"):
        terminal.run(line)
    ok("txn", "absent new", f"put user:0002 {'theirs' * 2000}", "--dir", cluster.directory)
    assert "error:" in terminal.run("commit") and "Another client" in terminal.run("\\why")
    assert "long values: found" in terminal.run("explain get user:0002")
    assert ok("get", "user:0002", "--dir", cluster.directory) == "theirs" * 2000 + "\n"


def _a_marked_moment(cluster: LocalCluster, folder: Path) -> None:
    """The writer has never seen the mark's timestamp, and it writes before the next heartbeat."""
    at = ("--dir", cluster.directory)
    before = ok("digest", *at)
    with nokv.connect(cluster.directory, timeout_s=30) as writer:
        moment = ok("backup", "mark", *at).strip()
        writer.put(b"user:0003", b"a mistake")
        writer.put(b"user:9998", b"another")
    ok("migrate", "collapse", *at, "--at", moment, "--workdir", folder / "back")
    assert ok("digest", "--workdir", folder / "back") == before != ok("digest", *at)


def _a_replica_stays_without_its_name(terminal: Terminal, cluster: LocalCluster) -> None:
    def region() -> dict:
        return json.loads(ok("region", "show", 1, "--dir", cluster.directory, "--json"))

    peer = 301 if region()["leader"]["peer_id"] != 301 else 201
    assert "not confirmed" in terminal.run(f"migrate remove-peer --peer {peer}", (f"Type peer-{peer}", "yes\r"))
    assert len(region()["peers"]) == 3

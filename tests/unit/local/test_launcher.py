"""The servers of a local cluster are forks of one process, and yet like those that are started one by one."""

import os
import sys
from pathlib import Path

import pytest

from nokv.env.platform import LINUX
from nokv.errors import Unavailable
from nokv.local.cluster import LocalCluster

pytestmark = [pytest.mark.e2e, pytest.mark.skipif(not LINUX, reason="only Linux has the launcher")]


@pytest.mark.long(ci=True)
def test_the_servers_share_their_imports_and_nothing_else(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPROFILEIMPORTTIME", "1")  # Each process then logs what it imports itself.
    cluster = LocalCluster.create(tmp_path / "c", meta_roots=1, stores=1)
    try:
        cluster.start_all()
        for record in cluster.records:
            words = Path(f"/proc/{record.pid}/cmdline").read_text().rstrip("\0").split("\0")
            assert words == [sys.executable, "-P", "-m", "nokv.cli", *record.arguments]
            assert os.getsid(record.pid) == record.pid
            streams = [os.readlink(f"/proc/{record.pid}/fd/{number}") for number in range(3)]
            assert streams == [os.devnull, record.log, record.log]
            imported = [line for line in Path(record.log).read_text().splitlines() if line.startswith("import time:")]
            assert len(imported) < 50, "add these to the MODULES of nokv/cli/launcher.py"
    finally:
        assert cluster.stop_all() == []


def test_a_server_reports_why_its_launcher_has_failed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "click.py").write_text("raise RuntimeError('a broken package')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    cluster = LocalCluster.create(tmp_path / "c", meta_roots=1, stores=1)
    with pytest.raises(Unavailable, match=r"meta-root-1 stopped while starting: .*a broken package"):
        cluster.start_all()

"""Real clients transfer money while regions change and processes are killed. Every snapshot must have the same sum."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.counts import count
from tests.e2e.checks.bank import Bank
from tests.e2e.helpers import isolated

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]


@pytest.mark.long
@pytest.mark.parametrize("seed", range(10, 10 + count(2, 2, 20)))
def test_matrix(tmp_path: Path, seed: int) -> None:
    Bank(tmp_path / "c", seed, accounts=50, regions=4, kill_every_s=3).run(count(20, 20, 90))


@pytest.mark.long(ci=True)
def test_one_way_partitions_and_full_disks(tmp_path: Path) -> None:
    if not isolated.possible():
        pytest.skip("needs root, and namespaces with nftables")
    options = ["--isolated", "--minutes", "1.5", "--kill-every", "10", "--keep", str(tmp_path / "c")]
    said = subprocess.check_output([sys.executable, "-m", "tests.e2e.checks.bank", *options], text=True)
    assert all(f"store {fault}" in said for fault in ("deaf", "mute", "full", "killed"))

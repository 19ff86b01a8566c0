"""`bench.compare` runs this checkout's workloads on the previous release, so they may import only what that has."""

import subprocess

import pytest

from tests.support.releases import PREVIOUS, ROOT, environment_of

IMPORT_SUITES = """
import sys
from unittest.mock import MagicMock
sys.modules.update(dict.fromkeys(["lmdb", "rocksdict"], MagicMock()))  # The gate does not install the peers.
sys.path.append(sys.argv[1])
import bench.suites, nokv
print(nokv.__version__)
"""


@pytest.mark.long(ci=True)
@pytest.mark.timeout(900)
def test_the_suites_can_be_imported_beside_the_previous_release(tmp_path):
    (tmp_path / "bench").symlink_to(ROOT / "bench")
    command = [environment_of(PREVIOUS) / "bin" / "python", "-I", "-c", IMPORT_SUITES, tmp_path]
    assert subprocess.check_output(command, text=True).startswith(PREVIOUS)

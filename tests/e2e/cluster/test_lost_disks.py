"""A store whose directory was restored from a copy, or copied and run twice, recovers without help or data loss.

`test_operations_guide.py` covers an empty disk and a new address. `python -m tests.e2e.checks.lost_disks SEED`
picks randomly from all of these cases.
"""

from pathlib import Path

import pytest

from tests.e2e.checks.lost_disks import LostDisks

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]


@pytest.mark.long(ci=True)
def test_copies_of_a_store(tmp_path: Path) -> None:
    rounds = LostDisks(tmp_path, 1)
    rounds.run(["restore an old copy", "restore a copy of the running store", "run a copy beside it"])

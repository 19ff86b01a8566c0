"""The history of real clients under faults is strictly serializable.

`python -m tests.e2e.checks.history` runs it longer.
"""

import pytest

from tests.counts import count
from tests.e2e.checks.history import History

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1200)]


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 1 + count(2, 2, 6)))
def test_every_operation_under_every_fault(tmp_path, seed):
    history = History(tmp_path / "c", seed, joins=seed % 2 == 0)
    history.run(count(60, 60, 600))
    assert history.load.kinds - history.load.done.keys() <= {"scanning_transaction"}  # which nearly always conflicts
    assert history.faults and history.changes.done

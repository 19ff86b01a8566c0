"""kill -9 and SIGSTOP of the lease holder and of the root leader: service is back within 3 s, nothing is lost."""

from pathlib import Path
from statistics import median

import pytest

from tests.e2e.checks.control_faults import BACK_S, GIVE_UP_S, run

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]


@pytest.mark.long(ci=False)
def test_twenty_rounds(tmp_path: Path) -> None:
    """Other tests run beside this one, so it requires only that service comes back."""
    adversary = run(2, tmp_path / "c", rounds=20, back_s=GIVE_UP_S)
    assert len(adversary.outages) == 20 and len(adversary.stores) > 20


@pytest.mark.long(ci=True)
@pytest.mark.alone
def test_service_is_back_within_three_seconds(memory_path: Path) -> None:
    """There is one round for each kind of fault. An election may fail once, so a single round may take longer."""
    adversary = run(1, memory_path / "c", rounds=4, back_s=2 * BACK_S)
    assert median(seconds for seconds, _ in adversary.outages) <= BACK_S, adversary.outages

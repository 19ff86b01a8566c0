"""When a store's disk counts as slow."""

import pytest

from nokv.cluster.coordinator.disks import DiskSpeed


@pytest.mark.parametrize(
    ("reports_ms", "others_ms", "is_slow"),
    [
        ([200] * 11, [1, 1], True),
        ([200] * 11, [1, 200], True),
        ([200] * 10 + [1] + [200] * 10, [1, 1], False),
        ([200] * 30, [100, 200], False),
        ([200] * 30, [], False),
        ([40] * 30, [1, 1], False),
        ([200] * 11 + [40] * 30, [1, 1], True),
        ([200] * 11 + [1] * 10, [1, 1], True),
        ([200] * 11 + [1] * 11, [1, 1], False),
    ],
)
def test_verdict(reports_ms: list[int], others_ms: list[int], is_slow: bool) -> None:
    speed = DiskSpeed()
    for second, sync_ms in enumerate(reports_ms):
        speed.report(1000 * sync_ms, [1000 * other for other in others_ms], second * 10**9)
    assert bool(speed.slow) is is_slow

"""Tests of how the origin of a boundary is read from the rooted log."""

from __future__ import annotations

import pytest

from nokv.admin.maintenance.boundaries import unrecorded_boundaries
from nokv.cluster.metaroot import events
from nokv.cluster.raftstore.operations.publisher import ON_REQUEST
from nokv.rpc.region import Boundary, Region

LOWER, UPPER, WHOLE = Region(1, b"", b"m"), Region(2, b"m", b""), Region(1)
ENABLE = [events.ClusterNamed("c", format_v3=True, format_v4=True, format_v5=True)]


def split(reason: str, boundary: Boundary = Boundary.AUTOMATIC) -> list[events.RootEvent]:
    child = Region(2, b"m", b"", boundary=boundary)
    return [events.RegionSplitPlanned("s", LOWER, child, reason), events.RegionSplitCommitted("s", LOWER, child)]


def merge(reason: str, source: Region = UPPER) -> list[events.RootEvent]:
    return [events.RegionMergePlanned("m", WHOLE, source, reason), events.RegionMergeCommitted("m", WHOLE, source)]


@pytest.mark.parametrize(
    ("log", "regions", "requested", "unknown"),
    [
        (split(ON_REQUEST), [LOWER, UPPER], True, False),
        (split("600 MB"), [LOWER, UPPER], False, False),
        (split(""), [LOWER, UPPER], False, True),
        ([], [LOWER, UPPER], False, True),
        (split(ON_REQUEST)[:1], [WHOLE], False, False),
        (split(ON_REQUEST) + merge("idle"), [WHOLE], False, False),
        (split(ON_REQUEST) + merge(ON_REQUEST, LOWER), [WHOLE], False, False),
        (split(ON_REQUEST) + ENABLE + merge("written"), [WHOLE], True, False),
        (split(ON_REQUEST) + ENABLE + merge(ON_REQUEST), [WHOLE], False, False),
        (split(ON_REQUEST) + ENABLE + merge(ON_REQUEST, Region(2, b"m", b"m\0")), [WHOLE], True, False),
        (split(ON_REQUEST) + ENABLE + split(ON_REQUEST, Boundary.OPERATOR), [WHOLE], False, False),
        (ENABLE + split(ON_REQUEST), [LOWER, UPPER], True, False),
    ],
)
def test_the_origin_of_a_boundary(log, regions, requested, unknown):
    assert unrecorded_boundaries(log, regions) == ([b"m"] * requested, [b"m"] * unknown)

"""A store in a cluster without an id writes nothing that release 0.1.0 cannot read."""

from __future__ import annotations

import pytest

from nokv.errors import Busy, NotSupported
from nokv.raftstore.formats import FOUNDING_NS, FormatSwitch


@pytest.mark.parametrize(
    ("has_served", "heard_off", "later_ns", "refusal"),
    [
        (True, False, 0, NotSupported),
        (False, False, 9 * FOUNDING_NS, Busy),
        (False, True, FOUNDING_NS - 1, Busy),
        (False, True, FOUNDING_NS, NotSupported),
    ],
)
def test_callers_wait_only_while_the_cluster_may_be_new(
    has_served: bool, heard_off: bool, later_ns: int, refusal: type[Exception]
) -> None:
    now_ns = 0
    switch = FormatSwitch(lambda: now_ns)
    switch.begin_off(has_served=has_served)
    if heard_off:
        switch.heard_off()
    now_ns += later_ns
    with pytest.raises(refusal):
        switch.require("split regions")

"""A store in a cluster without an id writes nothing that release 0.1.0 cannot read."""

from __future__ import annotations

import pytest

from nokv.errors import Busy, NotSupported
from nokv.raftstore.formats import FOUNDING_NS, FormatSwitch


@pytest.mark.parametrize(
    ("has_served", "note_no_cluster_id_ns", "refusal"),
    [
        (True, [], NotSupported),
        (False, [], Busy),
        (False, [0], Busy),
        (False, [0, FOUNDING_NS - 1], Busy),
        (False, [0, FOUNDING_NS], NotSupported),
    ],
)
def test_callers_wait_only_while_the_cluster_may_be_new(
    has_served: bool, note_no_cluster_id_ns: list[int], refusal: type[Exception]
) -> None:
    now_ns = 0
    switch = FormatSwitch(lambda: now_ns)
    switch.begin_off(has_served=has_served)
    for at_ns in note_no_cluster_id_ns:
        now_ns = at_ns
        switch.note_no_cluster_id()
    now_ns = 9 * FOUNDING_NS
    with pytest.raises(refusal):
        switch.require("split regions")

"""`nokv execution` says what an unfinished move waits for, and whether it is stuck."""

from dataclasses import replace
from unittest import mock

import pytest

from nokv.admin.maintenance import views
from nokv.admin.maintenance.unfinished import is_moving, move_row
from nokv.cli.commands.cluster.execution import _text
from nokv.cluster.clients.store import Progress
from nokv.pb.admin_pb2 import ExecutionStatusResponse
from nokv.rpc.region import Peer, PeerRole, Region
from nokv.rpc.region_wire import region_to_pb

SETTLED = Region(1, peers=(Peer(11, 1), Peer(12, 2), Peer(13, 3)))
MOVING = replace(SETTLED, peers=(*SETTLED.peers, Peer(14, 4, PeerRole.LEARNER)), destination=(1, 2, 4))
SWAPPING = Region(
    1, peers=(Peer(11, 1), Peer(12, 2), Peer(13, 3, PeerRole.LEARNER), Peer(14, 4)), former_voters=(11, 12, 13)
)


def progress(*, silent=0, empty=0):
    return [Progress(10 + n, "probe", 0 if n == empty else 9, 10, n == 4, n != silent) for n in (1, 2, 3, 4)]


@pytest.mark.parametrize(
    ("region", "members", "text"),
    [
        (MOVING, progress(silent=4, empty=4), "to store-1, store-2, store-4 is stuck: no answer from store-4"),
        (MOVING, progress(silent=2), "is stuck: no answer from store-2"),
        (MOVING, progress(silent=2, empty=4), "is unfinished: copying the data to store-4"),
        (MOVING, progress(silent=3), "is unfinished: waiting for the next step"),
        (MOVING, [], "is unfinished: the store that leads"),
        (SWAPPING, progress(), "to store-1, store-2, store-4 is unfinished: swapping"),
        (replace(MOVING, destination=()), progress(silent=4), "to store-4 is stuck"),
    ],
)
def test_a_move_says_what_it_waits_for(region, members, text):
    row = move_row(region, members, has_leader=True)
    assert is_moving(region) and text in row["text"] and row["stuck"] == ("stuck" in text)
    assert move_row(region, [], has_leader=False)["stuck"]


@pytest.mark.parametrize(("silent", "line"), [(4, "PROBLEM  the move of region 1"), (0, "the move of region 1")])
async def test_execution_names_the_move_once(silent, line):
    store = mock.AsyncMock()
    admin = mock.Mock(store=lambda _address: store)
    regions = map(region_to_pb, [MOVING, replace(SETTLED, region_id=2)])
    store.execution_status.return_value = ExecutionStatusResponse(regions=regions, leader_region_ids=[1, 2])
    store.region_status.return_value.progress = progress(silent=silent)
    (said,) = (one for one in _text(await views.execution(admin, "a:1")).splitlines() if "the move" in one)
    assert said.startswith(line)
    assert not (await views.execution(admin, "a:1", region_id=2))["moves"]

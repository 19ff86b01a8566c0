"""Output for operators: short lines for regions and peers, and a store's state at its start and now."""

from nokv.admin.maintenance.messages import message_values
from nokv.cli.commands.cluster.execution import _text
from nokv.cli.commands.cluster.root import _compact
from nokv.cli.output import counted
from nokv.pb import meta_pb2


def test_a_region_on_one_line() -> None:
    region = meta_pb2.Region(
        region_id=1,
        end_key=b"m\x00",
        epoch=meta_pb2.RegionEpoch(conf_version=5, version=1),
        peers=[
            meta_pb2.Peer(peer_id=101, store_id=1, role=meta_pb2.PEER_ROLE_VOTER),
            meta_pb2.Peer(peer_id=301, store_id=3, role=meta_pb2.PEER_ROLE_LEARNER),
        ],
    )
    shown = _compact(message_values(region))
    assert shown == '1 [-, "m\\x00") conf 5 version 1 peers 1:101,3:301(learner)'


def test_one_of_a_thing_is_no_plural() -> None:
    assert [counted(n, "era") for n in (0, 1, 2, 1234)] == ["0 eras", "1 era", "2 eras", "1,234 eras"]


def execution_lines(**changed):
    restart = {"state": "ready", "region_count": 0, "raft_group_count": 0, "missing_raft_pointers": []}
    report = {
        "store_id": 2,
        "address": "127.0.0.1:1",
        "mode": "cluster",
        "problems": [],
        "last_admission": [],
        "waiting_writes": [],
        "topology": [],
        "moves": [],
        "restart": {**restart, "pending_root_events": 0},
        "regions": [{"id": 1, "peers": []}],
        "leader_region_ids": [],
    }
    return _text(report | changed).splitlines()


def test_execution_says_that_nothing_is_waiting() -> None:
    assert "now: nothing is waiting" in execution_lines()
    waiting = [{"region_id": 1, "state": "queued", "requests": 3}]
    assert "now: nothing is waiting" not in execution_lines(waiting_writes=waiting)


def test_execution_tells_the_restart_from_now() -> None:
    lines = execution_lines(problems=["region 1 has no leader"])
    assert lines[0] == "PROBLEM  region 1 has no leader"
    assert lines[2:6] == [
        "hosts regions: 1",
        "leads regions: none",
        "at start: ready, 0 regions, 0 raft groups",
        "now: 0 root events pending",
    ]

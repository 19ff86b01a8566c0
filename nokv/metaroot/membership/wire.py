"""Converts a meta-root's status response into the report that a starting member needs."""

from __future__ import annotations

from nokv.metaroot.wire import root_peer_from_pb
from nokv.multiraft.membership.decide import Report
from nokv.pb import root_pb2

__all__ = ["report_from_pb"]


def report_from_pb(message: root_pb2.RootStatusResponse) -> Report:
    return Report(
        message.node_id,
        empty=message.last_index == 0,
        leads=message.leader_id == message.node_id,
        knows_leader=bool(message.leader_id),
        copied=message.copied,
        cluster_id=message.cluster_id,
        last_index=message.last_index,
        last_term=message.last_term,
        term=message.term,
        founders={founder.node_id: founder.directory for founder in message.founders},
        roots={root.node_id: root_peer_from_pb(root) for root in message.roots},
        members=sorted(member.node_id for member in message.members),
        matches={member.peer_id: member.match_index for member in message.members if member.peer_id},
        incarnations=dict(message.incarnations),
    )

"""Fuzz targets for an etcd member: log entries, the answers of other members, and transactions of clients."""

from typing import Any

from google.protobuf.message import DecodeError

from nokv.cluster.metaroot.events import RootPeer
from nokv.cluster.multiraft.membership.decide import Report
from nokv.errors import UsageError
from nokv.gateways.etcd.core.checks import check_txn
from nokv.gateways.etcd.core.commands import Op, Proposal, arguments, decode, encode
from nokv.gateways.etcd.core.machine import Machine
from nokv.gateways.etcd.member.directory import PARSERS
from nokv.gateways.etcd.member.peers import MemberStatus
from nokv.pb import etcd_pb2 as pb
from nokv.rpc.http2.status import RpcError
from tests.fuzz.target import Target

CASES = (1, 50, 1000)
PUTS = [(Op.PUT, "", pb.PutRequest(key=key, value=b"v", lease=1).SerializeToString()) for key in (b"a", b"b", b"a")]
SETUP = [(Op.GRANT, "root", arguments(1, 60)), *PUTS, (Op.COMPACT, "", arguments(3))]


class NoRows(dict[bytes, bytes]):
    def scan(self, *_: Any, **__: Any) -> tuple[()]:
        return ()


def proposals() -> Target:
    return Target([encode(Proposal(1 << 60, 7, 2, SETUP))], lambda data: decode(bytes(data), Proposal), CASES)


def standings() -> Target:
    report = Report(1, False, founders={2: "d"}, roots={1: RootPeer(1, 1, "a:1", "d")}, members=[1], matches={1: 9})
    return Target([encode(MemberStatus(report, "d", "", 9))], lambda data: decode(bytes(data), MemberStatus), CASES)


def apply_txn(data: Any) -> Any:
    """A transaction that passes the checks is applied by every member, so it must not raise or stop half-way."""
    try:
        check_txn(pb.TxnRequest.FromString(bytes(data)), 128)
    except (DecodeError, RpcError) as error:
        raise UsageError(str(error)) from None
    machines = Machine(NoRows(), PARSERS), Machine(NoRows(), PARSERS)
    for answers, machine in enumerate(machines):
        outcome = machine.apply(Proposal(1, 1, 0, [*SETUP, (Op.TXN, "", bytes(data))]), answers=bool(answers))[-1]
        assert not machine.keyspace.changes
    assert machines[0].rows.pending == machines[1].rows.pending
    return isinstance(outcome, tuple) and pb.TxnResponse.FromString(outcome[1])


def transactions() -> Target:
    span = {"key": b"a", "range_end": b"\0"}
    read = {**span, "revision": 3, "limit": -1, "sort_order": 2, "sort_target": 4, "min_mod_revision": -1}
    operations = [
        {"request_delete_range": {**span, "prev_kv": True}},
        {"request_put": {"key": b"a", "lease": 1, "ignore_value": True}},
        {"request_range": read},
    ]
    plain = pb.TxnRequest(compare=[{**span, "result": 1, "target": 2, "mod_revision": -1}], success=operations)
    outer = pb.TxnRequest(success=[{"request_txn": plain}], failure=operations)
    return Target([plain.SerializeToString(), outer.SerializeToString()], apply_txn, CASES)

"""The storage of one etcd member, and requests for it."""

from pathlib import Path
from typing import Any

from nokv._ext.cluster.etcdwire import nested, number
from nokv.env.files import OsFiles
from nokv.gateways.etcd.core.commands import Op, Proposal
from nokv.gateways.etcd.core.dump import hash_all
from nokv.gateways.etcd.core.watches import Watches, WatchStream
from nokv.gateways.etcd.member.directory import Directory
from nokv.pb import etcd_pb2 as pb

ALL = {"key": b"\0", "range_end": b"\0"}


class MemberStorage:
    def __init__(self, path: Path) -> None:
        self.directory = Directory(str(path), 1, OsFiles(), None, {})
        self.close = self.directory.close
        self.machine, self.keyspace = self.directory.machine, self.directory.machine.keyspace
        self.watches = Watches(self.keyspace, lambda: nested(1, number(3, self.keyspace.revision)))

    def apply(self, *commands: tuple[Op, bytes]) -> list[Any]:
        index = self.machine.applied.index + 1
        self.machine.advance(index, 1)
        outcomes = self.machine.apply(Proposal(1, index, 1, [(op, "", data) for op, data in commands]), answers=True)
        self.directory.write()
        self.watches.publish()
        return [one if isinstance(one, tuple) else str(one) for one in outcomes]

    def sweep(self) -> None:
        while not self.keyspace.is_swept(self.keyspace.compacted):
            self.keyspace.sweep(3, 1 << 20)
            self.directory.write()

    def hash(self) -> int:
        with self.directory.dump() as dump:
            return hash_all(dump)

    def watch(self, **fields: Any) -> WatchStream:
        stream = WatchStream(self.watches, lambda: None)
        stream.create(pb.WatchCreateRequest(**ALL, **fields))
        assert pb.WatchResponse.FromString(stream.take()).created
        return stream


def put(key: bytes, value: bytes = b"", **fields: Any) -> tuple[Op, bytes]:
    return Op.PUT, pb.PutRequest(key=key, value=value, **fields).SerializeToString()


def txn(*operations: Any) -> tuple[Op, bytes]:
    return Op.TXN, pb.TxnRequest(success=operations).SerializeToString()

"""Fuzz targets for the external input of `nokv etcd`: snapshot files, and the JSON of its gateway."""

import io
from typing import Any

from nokv.errors import UsageError
from nokv.gateways.etcd.core.auth import Accounts, Permission, User
from nokv.gateways.etcd.core.dump import Change, Dump
from nokv.gateways.etcd.files.bbolt import Database, write_database
from nokv.gateways.etcd.files.snapshot import read_snapshot, write_snapshot
from nokv.rpc.etcd import METHODS
from nokv.rpc.http2.status import RpcError
from tests.fuzz.target import Target

CHANGES = [Change(n, 0, b"k%d" % n, False, b"v" * (n % 9) ** 3, n, 1, -5) for n in range(2, 30)]
ACCOUNTS = Accounts(True, 7, {"ü": User("$2a$", ["r"]), "cert": User("")}, {"r": [Permission(b"a", b"b", 2)]})
DUMP = Dump(30, 4, [*CHANGES, Change(30, 0, b"k2", True)], {-5: 60}, ACCOUNTS)


def snapshot_of(dump: Dump) -> bytes:
    write_snapshot(file := io.BytesIO(), dump)
    return file.getvalue()


def database_of(data: bytes) -> Database:
    return Database(lambda size, offset: data[offset : offset + size], len(data), "s.db")


def parse_snapshot(data: Any, *, check_hash: bool = False) -> Dump:
    dump = read_snapshot(io.BytesIO(data), "s.db", check_hash=check_hash)
    dump.changes = list(dump.changes)
    return dump


def snapshots() -> Target:
    """Return the snapshot target. It uses small pages, so that few mutations land in padding."""
    database = database_of(snapshot_of(DUMP))
    write_database(file := io.BytesIO(), {name: database.pairs(name) for name in database.buckets}, 512)
    return Target([file.getvalue()], parse_snapshot, (1, 100, 3200))


def json_requests() -> Target:
    from nokv.gateways.etcd.front.json_gateway import read_requests  # loads grpc, which other targets must not pay for

    def parse_json(data: Any) -> list[bytes]:
        try:
            return read_requests(METHODS["Txn"], bytes(data))
        except RpcError as error:
            raise UsageError(error.details()) from None

    corpus = [
        b'{"compare":[{"key":"aw==","target":"MOD","result":1,"mod_revision":"12"}],"x":[null,1e9]}',
        b'{"success":[{"requestTxn":{"failure":[{"request_put":{"key":"aw==","lease":1.0e3,"prev_kv":true}}]}}]}',
    ]
    return Target(corpus, parse_json, (2, 300, 9600))

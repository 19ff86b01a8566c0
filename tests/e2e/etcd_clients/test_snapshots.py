"""Moves data from a real etcd to NoKV and back through snapshot files."""

import random
import subprocess
import sys
from pathlib import Path
from typing import Any

import grpc
import pytest

from nokv.local.etcd import EtcdThread
from nokv.pb import etcd_pb2 as pb
from tests.e2e.etcd_clients.programs import etcdctl
from tests.support.etcd_peer import connected, real_etcd

pytestmark = pytest.mark.e2e

ALL = {"key": b"\0", "range_end": b"\0"}
ROOT = "--user=root:secret"


def nokv_etcd(*words: object) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-m", "nokv.cli", "etcd", *map(str, words)], capture_output=True, text=True)


def change(address: str, seed: int) -> None:
    """Write twenty revisions, of which the last ten stay readable. They fill a B-tree of three levels."""
    rng = random.Random(seed)
    with connected(address) as stub:
        leases = [0, *(stub.LeaseGrant(pb.LeaseGrantRequest(ID=number, TTL=900)).ID for number in (seed, -seed))]
        for _ in range(20):
            txn = pb.TxnRequest()
            for key in (b"\xff%d" % number for number in rng.sample(range(300), 60)):
                value = rng.randbytes(rng.choice([0, 10, 1000, 5000]))
                put = {"request_put": {"key": key, "value": value, "lease": rng.choice(leases)}}
                txn.success.add(**put if rng.random() < 0.8 else {"request_delete_range": {"key": key}})
            revision = stub.Txn(txn).header.revision
        stub.Compact(pb.CompactionRequest(revision=revision - 10, physical=True))


def contents(address: str) -> list[Any]:
    with connected(address) as stub:
        revision = stub.Range(pb.RangeRequest(key=b"k")).header.revision
        found: list[Any] = [stub.Range(pb.RangeRequest(revision=revision - back, **ALL)).kvs[:] for back in range(11)]
        with pytest.raises(grpc.RpcError, match="compacted"):
            stub.Range(pb.RangeRequest(key=b"k", revision=revision - 11))
        for response in stub.Watch(iter([pb.WatchRequest(create_request={"start_revision": revision - 9, **ALL})])):
            found += response.events
            if response.events and response.events[-1].kv.mod_revision == revision:
                break
        for number in sorted(lease.ID for lease in stub.LeaseLeases(pb.LeaseLeasesRequest()).leases):
            lease = stub.LeaseTimeToLive(pb.LeaseTimeToLiveRequest(ID=number, keys=True))
            found.append((number, lease.grantedTTL, sorted(lease.keys)))
        return [*found, revision, stub.RoleGet(pb.AuthRoleGetRequest(role="app")).perm[:]]


def leave(address: str, seed: int, file: Path) -> list[Any]:
    change(address, seed)
    found = contents(address)
    assert "Enabled" in etcdctl(address, "auth enable")
    assert "saved" in etcdctl(address, f"{ROOT} snapshot save {file}")
    return found


def arrive(address: str) -> list[Any]:
    assert "user name is empty" in etcdctl(address, "get k")
    assert "Disabled" in etcdctl(address, f"{ROOT} auth disable")
    return contents(address)


@pytest.mark.long(ci=True)
def test_there_and_back_again(tmp_path: Path) -> None:
    with real_etcd(tmp_path, "--bcrypt-cost=4") as address:
        for line in ("user add root:secret", "role add app", "role grant-permission app write a --prefix"):
            assert "exit" not in etcdctl(address, line)
        expected = leave(address, 1, tmp_path / "theirs.db")
    assert "imported revision 21" in nokv_etcd("import", tmp_path / "theirs.db", "--workdir", tmp_path / "d").stdout
    with EtcdThread(tmp_path / "d") as ours:
        assert arrive(ours.address) == expected
        expected = leave(ours.address, 2, tmp_path / "ours.db")
    assert nokv_etcd("import", tmp_path / "theirs.db", "--workdir", tmp_path / "d").returncode != 0
    assert "exists already" in nokv_etcd("export", tmp_path / "ours.db", "--workdir", tmp_path / "d").stderr
    assert "wrote revision 41" in nokv_etcd("export", tmp_path / "stopped.db", "--workdir", tmp_path / "d").stdout
    for name in ("ours", "stopped"):
        assert "exit" not in etcdctl(address, f"snapshot status {tmp_path}/{name}.db")  # bbolt's own check of all pages
        assert "exit" not in etcdctl(
            address, f"snapshot restore {tmp_path}/{name}.db --data-dir={tmp_path}/{name}/etcd"
        )
        with real_etcd(tmp_path / name) as again:
            assert arrive(again) == expected
            change(again, 3)  # etcd rebalances and frees our pages

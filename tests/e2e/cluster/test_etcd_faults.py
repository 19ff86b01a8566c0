"""Three real members of `nokv etcd`: killed, paused, partitioned, and started again on an empty disk."""

import asyncio
import itertools
import json
import random
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from nokv.local.cluster import LocalCluster
from nokv.local.faults import FAULTS
from nokv.pb import etcd_pb2 as pb
from nokv.rpc.http2.status import RpcError, StatusCode
from tests.counts import count
from tests.e2e.helpers.etcd_members import clients_of, started
from tests.support.etcd_history import Workload
from tests.support.machine_time import MachineTime
from tests.support.waiting import async_until

pytestmark = pytest.mark.e2e


def nokv_cluster(*arguments: object) -> str:
    command = [sys.executable, "-m", "nokv.cli", "cluster", *map(str, arguments)]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


@pytest.fixture
def directory(memory_path: Path) -> Iterator[Path]:
    yield memory_path
    LocalCluster.load(memory_path).stop_all()


@pytest.mark.long(ci=True)
@pytest.mark.alone
async def test_the_leader_is_killed_beside_32_writers(directory: Path) -> None:
    status = json.loads(nokv_cluster("up", "--dir", directory, "--etcd", 3, "--detach", "--json"))
    assert status["healthy"] and [one["role"] for one in status["processes"]] == ["etcd"] * 3
    cluster = LocalCluster.load(directory)
    acknowledged: dict[bytes, int] = {}
    resumed: dict[int, float] = {}
    killed_at = float("inf")

    async def write(writer: int) -> None:
        node_id = writer % 3 + 1
        for number in itertools.count():
            key, called = b"%d/%d" % (writer, number), time.now()
            try:
                response = await clients.call(node_id, "Put", pb.PutRequest(key=key, value=key))
            except RpcError as error:
                assert error.code() is StatusCode.UNAVAILABLE
                node_id = node_id % 3 + 1
                continue
            acknowledged[key] = response.header.revision
            if called > killed_at:
                resumed[writer] = time.now() - killed_at
                return

    async with clients_of(cluster) as clients:
        with MachineTime() as time:
            writers = asyncio.gather(*map(write, range(32)))
            await async_until(lambda: len(acknowledged) > 1000)
            leader = f"etcd-{await clients.leader()}"
            killed_at = time.now()
            cluster.kill(leader)
            await writers
    print(f"all 32 writers went on within {max(resumed.values()):.2f} s; {len(acknowledged)} writes were acknowledged")
    assert max(resumed.values()) < 3.0
    shutil.rmtree(cluster.get(leader).workdir)
    cluster.start(leader)
    async with clients_of(cluster) as clients:
        for node_id in clients.ids:
            found = await clients.call(node_id, "Range", pb.RangeRequest(key=b"\0", range_end=b"\0"))
            assert acknowledged.items() <= {kv.value: kv.mod_revision for kv in found.kvs}.items()
            assert {kv.version for kv in found.kvs} == {1}


@pytest.mark.long
@pytest.mark.counted
@pytest.mark.timeout(3600)
async def test_histories_and_watches_under_faults(tmp_path: Path) -> None:
    seed = random.randrange(1 << 32)
    print(f"seed {seed}")
    rng = random.Random(seed)
    with started(tmp_path) as cluster:
        async with clients_of(cluster, timeout_s=2.0) as clients:
            workload = Workload(clients, seed, pause_s=0.02)
            running = asyncio.create_task(workload.run(clients=8, watchers=6))
            for lasts_s, fault in itertools.product([3.0, 0.7] * count(2, 2, 30), FAULTS):
                name = f"etcd-{rng.choice([await clients.leader()] * 3 + clients.ids)}"
                with FAULTS[fault](cluster, cluster.get(name)):
                    await asyncio.sleep(lasts_s)
                    if fault == "kill" and rng.random() < 0.3:
                        shutil.rmtree(cluster.get(name).workdir)
                await asyncio.to_thread(cluster.wait_ready, [name])
                goal = len(workload.answers) + 300
                await async_until(lambda goal=goal: len(workload.answers) > goal or running.done())
            workload.running = False
            await running
            await workload.check()
    print(dict(workload.seen))
    assert workload.seen["events"] > 1000 and workload.seen["compactions"] > 50 and workload.seen["DEADLINE_EXCEEDED"]


@pytest.mark.long
def test_members_beside_the_rest_with_tls(directory: Path) -> None:
    small = ("--stores", 1, "--meta-roots", 1, "--tls-dir", directory / "ca")
    status = json.loads(nokv_cluster("up", "--dir", directory, "--etcd", 3, *small, "--detach", "--json"))
    assert status["healthy"] and status["regions"] and status["etcd"]["leader"]
    nokv_cluster("kill", "etcd-2", "--dir", directory)
    assert "PROBLEM  etcd-2: it does not answer" in nokv_cluster("status", directory)

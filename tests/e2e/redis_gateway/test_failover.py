"""Clients of Sentinel find a live gateway when theirs dies, hangs or loses its cluster."""

import asyncio
import contextlib
import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from random import Random

import pytest
from redis.sentinel import Sentinel

import nokv
from bench.harness.redis_servers import Gateway
from nokv.cli.main import run
from nokv.errors import MemberRefused
from nokv.gateways.redis.core.relay import Relay
from nokv.gateways.redis.core.settings import Settings
from nokv.gateways.redis.core.state import GatewayState
from nokv.gateways.redis.server.cluster import ClusterDatabase
from nokv.gateways.redis.server.connection import Connection
from nokv.gateways.redis.server.database import DirectoryDatabase
from nokv.gateways.redis.server.listener import RedisServer
from nokv.gateways.redis.server.peers import Peers
from nokv.local.cluster import LocalCluster, free_ports
from tests.e2e.etcd_clients.programs import ask
from tests.e2e.redis_gateway.celery_app import make_app
from tests.e2e.redis_gateway.transport import Transport
from tests.e2e.redis_gateway.workers import running
from tests.sim.control.host import VirtualLoop
from tests.support.admin import AdminClient
from tests.support.waiting import until
from tests.unit.gateways.redis.wire import Wire

JOBS = int(os.environ.get("CELERY_JOBS", 10_000))
WORKERS = 8


async def test_a_gateway_does_not_start_beside_one_of_a_release_before_0_4(tmp_path):
    with nokv.open(tmp_path) as db:
        database = DirectoryDatabase(db)
        database.state, database.run_alone = GatewayState(Random(1), has_peers=True), database.run
        other, earlier = GatewayState(Random(2), has_peers=True), GatewayState(Random(3), has_peers=True)
        await database.run(lambda call: Relay(call, other).register(("host", 1), ("host", 2)))
        assert not await database.run(lambda call: Relay(call, database.state).has_earlier_peer())
        await database.run(lambda call: Relay(call, earlier).renew(()))  # a lease without a client address
        with pytest.raises(MemberRefused, match="stop every such gateway"):
            await Peers(database, None, None, None).start("127.0.0.1", 0)


def test_a_gateway_that_loses_its_cluster_sends_its_clients_to_another():
    async def scenario():
        server = RedisServer(ClusterDatabase(None), "", Settings(announced_address=("own", 1)))
        server.peers.client_address, server.peers.client_addresses = ("own", 1), {b"name": ("other", 2)}
        server.peers._renewed_s = server.loop.time()
        server.peers.announce = lambda _topics, done: server.loop.call_soon(done)

        def connect(request):
            (client := Connection(server)).connection_made(wire := Transport())
            wire.close = lambda: wire.lines.append("closed")
            client.data_received(request)
            return wire.lines

        check = b"PING\nSENTINEL GET-MASTER-ADDR-BY-NAME mymaster\nSENTINEL MASTERS\n"
        idle, subscriber = connect(check), connect(b"SUBSCRIBE +switch-master\n")
        assert idle[:6] == ["+PONG", "*2", "$3", "own", "$1", "1"] and "master" in idle
        await asyncio.sleep(11)
        await server._announce_changes()
        assert idle[-1] == "closed" and subscriber[-2:] == ["mymaster own 1 other 2", "closed"]
        later = connect(check)
        assert later[0].startswith("-MASTERDOWN") and later[1] == "*-1" and "master,s_down,o_down" in later

    VirtualLoop().run(scenario(), 60)


@contextlib.contextmanager
def cluster_of(folder, stores):
    sizes = "--meta-roots", "1", "--stores", str(stores), "--replicas", str(stores)
    assert run(["cluster", "up", "--dir", str(folder), *sizes, "--detach"]) == 0
    try:
        yield LocalCluster.load(folder)
    finally:
        LocalCluster.load(folder).stop_all()


@pytest.mark.e2e
@pytest.mark.long
def test_redis_py_and_ioredis_leave_a_gateway_that_hangs(tmp_path):
    if not shutil.which("node") or subprocess.run(["node", "-e", "require.resolve('ioredis')"]).returncode:
        pytest.skip("node does not find ioredis: npm install ioredis, and set NODE_PATH")

    def count():
        print(file=node.stdin, flush=True)
        return int(node.stdout.readline())

    options, pipes = ("--dir", tmp_path / "c", "--metrics-addr", "127.0.0.1:0"), dict.fromkeys(("stdin", "stdout"), -1)
    with cluster_of(tmp_path / "c", 1), Gateway(*options) as second, Gateway(*options) as first:
        sentinel = Sentinel([("127.0.0.1", each.port) for each in (first, second)], socket_timeout=2)
        with running("node", Path(__file__).with_name("sentinel.js"), str(first.port), **pipes) as node:
            assert count() == 1 and sentinel.discover_master("mymaster")[1] == first.port
            with Wire(second.port) as wire:
                until(lambda: wire("PUBSUB NUMSUB +switch-master")[1] == 2)
            with first.paused():
                assert count() == 2 and sentinel.master_for("mymaster", socket_timeout=30).get("counted") == b"2"
                first.process.kill()
        assert ask(second.facts["metrics"], "/readyz")[0] == 200


@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.timeout(3000)
def test_celery_loses_no_job_while_each_gateway_and_the_leading_store_are_killed(tmp_path):
    """A gateway is killed while every worker runs a job. If it dies between a pop and its reply, that job is lost."""
    ports, done = free_ports(2), tmp_path / "done"
    url = ";".join(f"sentinel://127.0.0.1:{port}/1" for port in ports)
    holds = [range(first, first + WORKERS) for first in (JOBS // 4, JOBS // 2)]
    worker = "-m celery -A tests.e2e.redis_gateway.celery_app worker --pool solo --without-mingle --without-gossip"

    def start(port):
        return stack.enter_context(Gateway("--dir", tmp_path / "c", "--addr", f"127.0.0.1:{port}"))

    def finished():
        assert all(process.poll() is None for process in workers)
        return set(map(int, done.read_text().split()))

    def leads(store):
        with AdminClient(store.address) as admin:
            return bool(admin.execution_status().leader_region_ids)

    done.touch()
    with cluster_of(tmp_path / "c", 3) as cluster, contextlib.ExitStack() as stack:
        gateways = [start(port) for port in ports]
        with make_app(url) as app, ThreadPoolExecutor(10) as senders:
            jobs = ((number, str(tmp_path), number in holds[0] or number in holds[1]) for number in range(JOBS))
            assert all(senders.map(partial(app.send_task, "note", ignore_result=True), jobs))
        words, variables = [sys.executable, *worker.split()], os.environ | {"BROKER": url}
        workers = [stack.enter_context(running(*words, f"--hostname=w{n}", env=variables)) for n in range(WORKERS)]
        for at, numbers in enumerate(holds):
            for number in numbers:
                until((tmp_path / f"started-{number}").exists, limit_s=600)
            with Wire(ports[at]) as wire:
                assert b"cmdstat_brpop" in wire("INFO commandstats")
            gateways[at].kill()
            for number in numbers:
                (tmp_path / f"killed-{number}").touch()
            until(lambda numbers=numbers: len(finished()) > numbers.stop + 200, limit_s=600)
            gateways[at] = start(ports[at])
        until(lambda: len(finished()) > JOBS * 3 // 4, limit_s=600)
        cluster.kill(until(lambda: next(filter(leads, cluster.role("store")), None)).name)
        until(lambda: finished() == set(range(JOBS)), limit_s=600)

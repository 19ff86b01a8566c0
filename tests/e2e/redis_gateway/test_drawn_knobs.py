"""The comparison with Redis of differential.py, on servers that run with the knobs of the seed."""

import contextlib
import shutil
import subprocess

import pytest

from bench.harness.redis_servers import Gateway, RealRedis
from nokv.cli.main import run
from nokv.local.cluster import LocalCluster
from tests.counts import count
from tests.support.knobs import drawn_from
from tests.support.knobs.table import CLIENT, ENGINE, REDIS
from tests.unit.gateways.redis import differential

pytestmark = [pytest.mark.e2e, pytest.mark.counted]


@pytest.fixture(scope="module")
def real_port(tmp_path_factory):
    if not shutil.which("redis-server") or b"v=7.0." not in subprocess.check_output(["redis-server", "-v"]):
        pytest.skip("redis-server 7.0 is not installed")
    with RealRedis(tmp_path_factory.mktemp("redis"), "--hz", "500") as server:
        yield server.port


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("seed", [2, *range(9, count(13, 30, 300))])
@drawn_from(ENGINE, REDIS)
def test_on_a_directory(real_port, tmp_path, seed):
    with Gateway("--workdir", tmp_path) as gateway:
        differential.run(gateway.port, real_port, seed, 1000)


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", range(9, count(12, 16, 100)))
@drawn_from(CLIENT, ENGINE, REDIS)
def test_on_a_cluster(real_port, tmp_path, seed):
    with contextlib.ExitStack() as stack:
        assert run(["cluster", "up", "--dir", str(tmp_path / "c"), "--meta-roots", "1", "--detach"]) == 0
        cluster = LocalCluster.load(tmp_path / "c")
        stack.callback(cluster.stop_all)
        gateway = stack.enter_context(Gateway("--coordinator", cluster.coordinator_addresses[0]))
        differential.run(gateway.port, real_port, seed, 150)

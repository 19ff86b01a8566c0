"""A shared directory in common host programs: gunicorn, a notebook kernel, Celery and pytest-xdist."""

import contextlib
import http.client
import itertools
import os
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import nokv
from tests.counts import count
from tests.support.machine_time import MachineTime
from tests.support.waiting import until
from tests.unit.engine.shared.hosts import running
from tests.unit.engine.shared.processes import ENVIRONMENT

pytestmark = pytest.mark.e2e

SHOP = """
import os, nokv
db = nokv.open("data", shared=True)

def order(name):
    def step(txn):
        txn.put(b"total", b"%d" % (int(txn.get(b"total", b"0")) + 1))
        txn.put(b"order:" + name.encode(), os.urandom(4000))
    db.run(step)

def app(environ, start_response):
    name = environ["PATH_INFO"][1:]
    if name:
        order(name)
    body = b"%d" % (os.getpid() if name else db.stats()["shared"]["holder_pid"])
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]
"""


class Site:
    """Four web workers and a notebook. A killed process is restarted, as a supervisor or a user would do."""

    def __init__(self, folder: Path, stack: contextlib.ExitStack, flags: list[str]) -> None:
        self.folder, self.stack, self.flags = folder, stack, flags
        self.listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.clock = stack.enter_context(MachineTime())
        self.acknowledged: list[str] = []
        self.workers: set[int] = set()
        self.longest_s = 0.0
        self.names = map(str, itertools.count())
        self.victims = itertools.cycle(["worker", "helper only", "notebook"])  # killed in addition to the helper
        self.ending = threading.Event()
        self.start_server()
        self.request("")
        self.start_notebook()

    def start_server(self) -> None:
        fd = self.listener.fileno()
        words = ["gunicorn", "-w", "4", "-b", f"fd://{fd}", "--no-control-socket", *self.flags, "shop:app"]
        self.server = self.stack.enter_context(running(self.folder, *words, "--log-level", "critical", pass_fds=[fd]))

    def start_notebook(self) -> None:
        from jupyter_client.manager import KernelManager

        # With TCP, the manager picks ports long before the kernel binds them, and another process may take one.
        sockets = self.stack.enter_context(tempfile.TemporaryDirectory(prefix="nokv-"))
        self.kernel = KernelManager(kernel_name="python", transport="ipc", ip=f"{sockets}/kernel")
        self.kernel.start_kernel(cwd=str(self.folder), env=ENVIRONMENT)
        self.stack.callback(self.kernel.shutdown_kernel, now=True)
        self.notebook = self.kernel.client()
        self.notebook.start_channels()
        self.stack.callback(self.notebook.stop_channels)
        self.notebook.wait_for_ready(timeout=60)
        self.cell("from shop import db, order")

    def cell(self, code: str) -> None:
        answer = self.notebook.execute(code, reply=True, store_history=False, timeout=60)["content"]
        assert answer["status"] == "ok", answer

    def request(self, name: str) -> int:
        with contextlib.closing(http.client.HTTPConnection(*self.listener.getsockname(), timeout=60)) as connection:
            connection.request("POST", f"/{name}")
            response = connection.getresponse()
            assert response.status == 200
            return int(response.read())

    def load(self) -> None:
        last = self.clock.now()
        while not self.ending.is_set():
            with contextlib.suppress(ConnectionError, http.client.IncompleteRead):  # its worker was killed
                self.workers.add(self.request(name := next(self.names)))
                self.acknowledged.append(name)
                self.longest_s, last = max(self.longest_s, self.clock.now() - last), self.clock.now()

    def kill_maintainer(self) -> str:
        maintainer = self.request("")
        kind = next(self.victims)
        with contextlib.suppress(ProcessLookupError):
            os.kill(maintainer, signal.SIGKILL)
        if kind == "notebook":
            os.kill(self.kernel.provisioner.pid, signal.SIGKILL)
            self.start_notebook()
        elif kind == "worker":
            os.kill(self.request(name := next(self.names)), signal.SIGKILL)
            self.acknowledged.append(name)
        return kind


@pytest.mark.long(ci=True)
@pytest.mark.counted
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("flags", [[], pytest.param(["--preload"], marks=pytest.mark.long)], ids=["plain", "preload"])
def test_web_workers_and_a_notebook_while_the_maintainer_is_killed(tmp_path, flags):
    pytest.importorskip("gunicorn")
    pytest.importorskip("ipykernel")
    (tmp_path / "shop.py").write_text(SHOP)
    killed, began = [], time.monotonic()
    with contextlib.ExitStack() as stack:
        site = Site(tmp_path, stack, flags)
        pool = stack.enter_context(ThreadPoolExecutor())
        stack.callback(site.ending.set)
        loads = [pool.submit(site.load) for _ in range(4)]
        until(lambda: len(site.workers) >= 4)
        for _ in range(count(3, 25, 500)):
            killed.append(site.kill_maintainer())
            goal = len(site.acknowledged) + count(150, 600, 600)
            until(
                lambda goal=goal: len(site.acknowledged) > goal or any(load.result() for load in loads if load.done())
            )
            name = next(site.names)
            site.cell(f"assert b'order:{site.acknowledged[-1]}' in db; order('{name}')")
            site.acknowledged.append(name)
        site.ending.set()
        for load in loads:
            load.result()
    with nokv.open(tmp_path / "data", shared=True) as db:
        assert all(b"order:" + name.encode() in db for name in site.acknowledged)
        assert int(db[b"total"]) == db.count(prefix=b"order:")
    kills = {kind: killed.count(kind) for kind in killed}
    print(f"killed {kills} in {time.monotonic() - began:.0f} s; {len(site.acknowledged)} orders, none lost;", end=" ")
    print(f"longest pause of a client {site.longest_s:.2f} s")


TASKS = """
import celery, shop
app = celery.Celery(broker="filesystem://")
app.conf.broker_transport_options = {"data_folder_in": "queue", "data_folder_out": "queue", "polling_interval": 0.05}
order = app.task(shop.order, name="order")
"""


@pytest.mark.long
def test_celery_workers_that_are_replaced(tmp_path):
    pytest.importorskip("celery")
    (tmp_path / "shop.py").write_text(SHOP)
    (tmp_path / "tasks.py").write_text(TASKS)
    (tmp_path / "queue").mkdir()
    send = "import tasks\nfor n in range(40): tasks.order.delay(str(n))"
    subprocess.run([sys.executable, "-c", send], cwd=tmp_path, env=ENVIRONMENT, check=True)
    flags = ["-c", "4", "--max-tasks-per-child", "4", "--prefetch-multiplier", "20"]
    with running(tmp_path, "celery", "-A", "tasks", "worker", *flags) as worker:
        until((tmp_path / "data" / "CURRENT").exists)
        with nokv.open(tmp_path / "data", shared=True) as db:
            until(lambda: db.get(b"total") == b"40", limit_s=90)
            worker.terminate()
            assert worker.wait() == 0
            assert db.count(prefix=b"order:") == 40


SUITE = """
import nokv, pytest

@pytest.fixture(scope="session")
def db(tmp_path_factory):
    with nokv.open(tmp_path_factory.getbasetemp().parent / "data", shared=True) as db:
        yield db

@pytest.mark.parametrize("n", range(40))
def test_count(db, worker_id, n):
    db.run(lambda txn: txn.put(b"ran", txn.get(b"ran", b"") + worker_id.encode() + b" "))
"""


@pytest.mark.long
def test_workers_of_pytest_xdist(tmp_path):
    (tmp_path / "test_suite.py").write_text(SUITE)
    with running(tmp_path, "pytest", "-q", "-n", "2", "--basetemp", "base") as suite:
        assert suite.wait() == 0
    with nokv.open(tmp_path / "base" / "data") as db:
        ran = db[b"ran"].split()
    assert len(ran) == 40 and set(ran) == {b"gw0", b"gw1"}

"""The shop in examples/ runs unchanged on a directory and on a cluster, however its processes are started."""

import contextlib
import http.client
import json
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from uuid import UUID

import pytest

import nokv
from nokv.admin.core.system import connect_admin
from nokv.admin.maintenance.leader import leader_soon
from nokv.api.schema.checking import check_indexes
from nokv.api.schema.driving import finish
from nokv.local.cluster import LocalCluster
from nokv.local.first_start import first_start
from tests.e2e.helpers.commands import ROOT, call, ok
from tests.support.waiting import until
from tests.unit.engine.shared.processes import ENVIRONMENT

pytestmark = [pytest.mark.e2e, pytest.mark.long(ci=True), pytest.mark.timeout(600)]

EXAMPLE = ROOT / "examples" / "shop"
GUNICORN = "-m gunicorn -k uvicorn_worker.UvicornWorker --no-control-socket --timeout 300 --bind fd://{fd}"
CUSTOMERS = ["ada", "adam", "bob"]


class Site:
    """A copy of the example, its processes, and the orders that it has accepted."""

    def __init__(self, folder, stack):
        self.folder, self.stack = shutil.copytree(EXAMPLE, folder), stack
        self.listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.address = ""
        self.processes = []
        self.orders = {}
        self.repeated = 0
        self.log = stack.enter_context((folder / "log").open("a+"))
        stack.callback(self._kill)

    def start(self, command):
        """Start `python COMMAND`, where {fd} stands for the listening socket."""
        fd = self.listener.fileno()
        process = subprocess.Popen(
            [sys.executable, *command.format(fd=fd).split()],
            cwd=self.folder,
            env={**ENVIRONMENT, "SHOP_DB": self.address},
            stdout=self.log,
            stderr=self.log,
            pass_fds=[fd],
            start_new_session=True,
        )
        self.processes.append(process)
        return process

    def stop(self):
        """Stop all processes as a supervisor would, and check that none has reported an exception."""
        for process in self.processes:
            process.terminate()
        for process in self.processes:
            assert process.wait() in (0, -signal.SIGTERM), self.logged()
        self.processes.clear()
        assert "Traceback" not in self.logged() and "Exception" not in self.logged(), self.logged()

    def _kill(self):
        for process in self.processes:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def logged(self):
        return (self.folder / "log").read_text()

    def request(self, method, path, body=None):
        """Return the body of the answer. As a client should, repeat the request while the service asks for that."""
        while True:
            with contextlib.closing(http.client.HTTPConnection(*self.listener.getsockname(), timeout=120)) as client:
                client.request(method, path, body and json.dumps(body), {"Content-Type": "application/json"})
                response = client.getresponse()
                if response.status != 503:
                    assert response.status in (200, 204), self.logged()
                    return response.read()
            self.repeated += 1

    def new_order(self, rng):
        number = UUID(int=rng.getrandbits(128))
        order = {"customer": rng.choice(CUSTOMERS), "item": f"item {rng.randrange(40)}", "cents": rng.randint(1, 9999)}
        self.orders[number] = order
        return number, order

    def visit(self, seed):
        """Place an order, sometimes hand it over, and read the index and the memoized page."""
        rng = random.Random(seed)
        number, order = self.new_order(rng)
        self.request("PUT", f"/orders/{number}", order)
        if rng.random() < 0.3:
            order["customer"] = rng.choice(CUSTOMERS)
            self.request("PUT", f"/orders/{number}/customer", order["customer"])
        if rng.random() < 0.3:
            listed = json.loads(self.request("GET", f"/orders?customer={order['customer']}"))
            assert listed[str(number)] == order
            assert {each["customer"] for each in listed.values()} == {order["customer"]}
        assert b"Takings" in self.request("GET", "/takings")

    def load(self, seeds, halfway=lambda: None):
        """Make one visit for each seed, four at a time. Call `halfway` while they go on, before the last quarter."""
        with ThreadPoolExecutor(4) as pool:
            visits = [pool.submit(self.visit, seed) for seed in seeds[: 3 * len(seeds) // 4]]
            try:
                visits[len(seeds) // 2].result()
                halfway()
                visits += [pool.submit(self.visit, seed) for seed in seeds[len(visits) :]]
                for visit in visits:
                    visit.result()
            finally:
                pool.shutdown(cancel_futures=True)

    def check(self):
        """Wait for the jobs. Check that each was done once, and that records and index are those of the orders."""
        with nokv.connect(self.address, shared=True, timeout_s=60) as db:

            def view(name, key, value):
                return db.family(name, create=True).typed(key=key, value=value)

            orders, unbilled = view("orders", UUID, json), view("unbilled", UUID, json)
            until(lambda: len(orders) >= len(self.orders) and not len(unbilled), "all jobs are done", limit_s=120)
            takings = Counter()
            for order in self.orders.values():
                takings[order["item"]] += order["cents"]
            assert dict(orders) == self.orders
            for (item, _), cents in view("takings", (str, int), int).items():
                takings[item] -= cents
            assert not any(takings.values())
            assert finish(check_indexes(db, "orders")) == []


@pytest.fixture
def site(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Site(tmp_path / "shop", stack)


def test_the_shop_moves_to_a_cluster_and_outlives_a_store(site, tmp_path):
    def start(address):
        site.address = address
        site.start(f"{GUNICORN} --preload --workers 4 app:create_app()")
        site.start("worker.py")
        site.start("worker.py")

    def kill_the_leader():
        stores = cluster.role("store")
        leader = connect_admin(wait_s=60, poll_s=0.05).run(leader_soon, stores[0].address, 1).leader_store_id
        cluster.kill(f"store-{leader}")

    start(f"file:{tmp_path / 'data'}")
    site.load(range(100))
    site.check()
    for worker in site.processes[1:]:
        worker.terminate()
        worker.wait()
    site.load(range(100, 110))  # these jobs wait through the promotion
    site.stop()

    ok("migrate", "init", "--db", tmp_path / "data")
    try:
        sizes = ["--stores", 3, "--replicas", 3, "--meta-roots", 1]
        ok("cluster", "up", "--db", tmp_path / "c", "--seed", tmp_path / "data", *sizes, "--detach")
        cluster = LocalCluster.load(tmp_path / "c")
        start(str(tmp_path / "c"))
        site.load(range(200, 300), kill_the_leader)
        site.check()
        site.stop()
    finally:
        call("cluster", "down", "--db", tmp_path / "c")
    print(f"{len(site.orders)} orders, each billed once; {site.repeated} requests were repeated")


def test_the_tests_of_the_example_pass(site):
    assert site.start("-m pytest -q --basetemp temporary").wait() == 0, site.logged()
    assert "3 passed" in site.logged()


# -- every way to have several processes ------------------------------------------------------------------------------
BUSY = '''
"""Makes two threads of this process use a handle and a cache whenever it forks."""
import atexit, os, threading

def keep_busy(db, cache):
    forking, called, pid = threading.Event(), threading.Semaphore(0), os.getpid()
    working = threading.Semaphore(2)

    def work(key):
        def add(txn):
            txn.put(key, txn.get(key, b"") + b".")

        done = 0
        while forking.wait():
            with working:
                db.run(add)
                cache[key] = done = done + 1
                assert cache[key] == done and list(db.scan(prefix=key)) == [(key, b"." * done)]
            called.release()

    def before():
        if os.getpid() == pid:
            forking.set()
            while called.acquire(blocking=False):
                pass
            assert called.acquire(timeout=120)

    @atexit.register
    def stop():
        if os.getpid() == pid:
            forking.clear()
            working.acquire(), working.acquire()

    for name in "ab":
        threading.Thread(target=work, args=(f"busy {pid} {name}".encode(),), daemon=True).start()
    os.register_at_fork(before=before, after_in_parent=forking.clear)
'''

WEB = """
import functools, nokv, app, busy

nokv.connect = functools.partial(nokv.connect, timeout_s=60)  # the busy threads do not repeat a call
service = app.create_app()
busy.keep_busy(service.state.shop.db, service.state.cache)
"""

JOBS = """
import json, os, uuid, nokv, busy
from shop import Order, Shop

shop = Shop(nokv.connect(os.environ["SHOP_DB"], shared=True, timeout_s=60))
cache = nokv.Cache(os.environ["SHOP_DB"], timeout_s=60)
busy.keep_busy(shop.db, cache)

def place(number, order, shop=shop, cache=cache):
    shop.place(uuid.UUID(number), Order(**order))
    cache[number] = order
    assert cache[number] == order and uuid.UUID(number) in shop.orders_of(order["customer"])
    shop.bill_one()

def orders():
    with open("orders.json") as file:
        return json.load(file)
"""

POOL = """
import multiprocessing, sys

if __name__ == "__main__":
    import jobs

    tasks = [task + [jobs.shop, jobs.cache] * (at % 2) for at, task in enumerate(jobs.orders())]  # half are pickled
    method = sys.argv[1]
    with multiprocessing.get_context(method).Pool(2, maxtasksperchild=4 if method == "fork" else None) as pool:
        pool.starmap(jobs.place, tasks, chunksize=1)
"""

CELERY = """
import os, celery, celery.signals, jobs

os.mkdir("queue")
app = celery.Celery(broker="filesystem://")
app.conf.broker_transport_options = {"data_folder_in": "queue", "data_folder_out": "queue", "polling_interval": 0.05}
place = app.task(jobs.place, name="place")

@celery.signals.worker_ready.connect
def send(**_):
    for task in jobs.orders():
        place.delay(*task)
"""

WAYS = {
    "gunicorn --preload": f"{GUNICORN} --preload --workers 2 web:service",
    "gunicorn": f"{GUNICORN} --workers 2 web:service",
    "uvicorn": "-m uvicorn --workers 2 --timeout-worker-healthcheck 300 --fd {fd} web:service",
    "celery": "-m celery -A tasks worker --pool prefork -c 2 --max-tasks-per-child 4 --prefetch-multiplier 20",
    "fork": "pool.py fork",
    "spawn": "pool.py spawn",
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    running = LocalCluster.create(tmp_path_factory.mktemp("ways") / "c", meta_roots=1, stores=1)
    try:
        first_start(running, [(1, 101)])
        yield running
    finally:
        running.stop_all()


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("place", ["directory", "cluster"])
def test_every_way_to_have_several_processes(site, way, place, request):
    site.address = "file:" + str(site.folder / "data")
    if place == "cluster":
        site.address = request.getfixturevalue("cluster").coordinator_addresses[0]
        with nokv.connect(site.address, timeout_s=60) as db:
            db.clear()
            for name in db.families().keys() - {"plain"}:
                db.drop_family(name)
    for name, text in {"busy": BUSY, "web": WEB, "jobs": JOBS, "pool": POOL, "tasks": CELERY}.items():
        (site.folder / f"{name}.py").write_text(text)

    if "web:service" in WAYS[way]:
        site.start(WAYS[way])
        site.start("worker.py")
        site.load(range(16))
    else:
        orders = [site.new_order(random.Random(seed)) for seed in range(16)]
        (site.folder / "orders.json").write_text(json.dumps(orders, default=str))
        process = site.start(WAYS[way])
        if way != "celery":
            assert process.wait() == 0, site.logged()
    site.check()
    site.stop()

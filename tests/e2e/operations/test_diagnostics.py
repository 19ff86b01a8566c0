"""An operator finds planted trouble in a real cluster with TLS, by its address and with the role `reader`."""

import asyncio
import base64
import json
import os
import re
import subprocess
import sys
import threading
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

import nokv
from nokv.client.unlocking import Unlocker
from nokv.cluster.mvcc.requests import Prewrite, RollBack, Step
from nokv.cluster.raftstore.control.stalls import reporter_command
from nokv.errors import Conflict, NoKVError, PreconditionFailed, UsageError
from nokv.local.cluster import LocalCluster
from nokv.pb import txn_pb2
from nokv.rpc.blocking import open_blocking_channel
from nokv.rpc.tls import load_tls
from tests.e2e.helpers.commands import call, ok
from tests.support.addresses import free_addresses
from tests.support.admin import AdminClient, CoordinatorAdmin
from tests.support.waiting import until

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240), pytest.mark.long(ci=True)]

CANARY = b"canary\x1b]0;title\x07"


class Operator:
    def __init__(self, root: Path) -> None:
        self.root = root
        self.cluster = LocalCluster.load(root / "c")
        (self.address,) = self.cluster.coordinator_addresses
        self.admin = load_tls(self.cluster.client_tls_dir)

    def text(self, *words: object) -> str:
        return ok(*words, "--db", self.address, "--tls-dir", self.root / "ca" / "looker")

    def call(self, *words: object) -> subprocess.CompletedProcess[str]:
        return call(*words, "--db", self.address, "--tls-dir", self.root / "ca" / "looker")

    def json(self, *words: object) -> Any:
        return json.loads(self.text(*words, "--json"))

    def change(self, *words: object) -> None:
        ok(*words, "--db", self.root / "c")

    def logs(self) -> str:
        return "".join(Path(record.log).read_text("utf-8", "replace") for record in self.cluster.records)

    def wait_until_healthy(self) -> None:
        until(lambda: self.json("status")["healthy"])

    def send(self, step: Step) -> None:
        async def send() -> None:
            client = Unlocker([self.address], self.admin)
            try:
                await client.send(step)
            finally:
                await client.close()

        asyncio.run(send())


@pytest.fixture(scope="module")
def operator(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Operator]:
    root = tmp_path_factory.mktemp("diagnostics")
    ok("cluster", "up", "--dir", root / "c", "--meta-roots", 1, "--stores", 3, "--tls-dir", root / "ca", "--detach")
    try:
        ok("cert", "issue", root / "ca", "looker", "--role", "reader")
        ok("region", "split", "--key", "m", "--db", root / "c")
        yield Operator(root)
    finally:
        LocalCluster.load(root / "c").stop_all()


@pytest.fixture
def db(operator: Operator) -> Iterator[Any]:
    with nokv.connect(operator.address, tls_dir=operator.cluster.client_tls_dir, timeout_s=60) as client:
        yield client


def is_mine(row: dict[str, Any]) -> bool:
    return re.fullmatch(rf"admin/[\w.-]+\[{os.getpid()}\]@127\.0\.0\.1", row["client"]) is not None


@contextmanager
def repeating(work: Callable[[], None]) -> Iterator[None]:
    ended = threading.Event()

    def repeat() -> None:
        while not ended.wait(0.01):
            work()

    with ThreadPoolExecutor(1) as pool:
        repeated = pool.submit(repeat)
        try:
            yield
        finally:
            ended.set()
            repeated.result()


def test_hot_keys_are_named_with_their_client_and_stay_out_of_logs_and_metrics(operator: Operator, db: Any) -> None:
    orders = db.family("orders", create=True)

    def work() -> None:
        for _ in range(4):
            db.get(CANARY)
            orders.put(b"canary-order", b"1")
        with pytest.raises(Conflict), db.transaction() as txn:
            txn.get(b"stock")
            with txn.outside():
                db.put(b"stock", os.urandom(8))
            txn.put(b"stock", b"mine")

    def sample() -> Any:
        found = operator.json("hot", "--seconds", 1)
        return sum(row["count"] for row in found["conflicts"]) >= 2 and found

    with repeating(work):
        found = until(sample)
        text = until(lambda: "title" in (shown := operator.text("hot", "--seconds", 0.3)) and shown)
    read, write, conflict = (found[kind][0] for kind in ("reads", "writes", "conflicts"))
    assert (read["family"], base64.b64decode(read["key"]["b64"]), read["region"]) == ("plain", CANARY, 1)
    assert (write["family"], write["key"]["text"]) == ("orders", "canary-order")
    assert (conflict["key"]["text"], conflict["share"]) == ("stock", 1)
    assert all(map(is_mine, (read, write, conflict)))
    assert text.replace("\n", "").isprintable()
    assert "canary" not in operator.logs() + operator.text("stats")
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    for record in operator.cluster.records:
        with direct.open(f"http://{record.metrics_address}/metrics", timeout=30) as page:
            assert b"canary" not in page.read()


def test_the_unary_calls_of_other_grpc_clients_are_counted_too(operator: Operator) -> None:
    def get() -> None:
        with CoordinatorAdmin(operator.address, tls=operator.admin, timeout_s=30) as coordinator:
            route = coordinator.routes().routes[0]
        store_id = route.leader.store_id or 1
        context = {"region_id": route.region.region_id, "epoch": route.region.epoch, "store_id": store_id}
        request = txn_pb2.KvGetRequest(context=context, key=b"by-grpc").SerializeToString()
        with open_blocking_channel(operator.cluster.get(f"store-{store_id}").address, [], operator.admin) as channel:
            channel.unary_unary("/nokv.v1.TxnKv/KvGet")(request, timeout=30)

    with repeating(get):
        (row,) = until(lambda: operator.json("hot", "--seconds", 0.5)["reads"])
    assert row["key"]["text"] == "by-grpc" and row["client"].startswith("admin/grpc-python@127.0.0.1:")


def test_a_store_refuses_an_endless_sample(operator: Operator) -> None:
    address = operator.cluster.get("store-1").address
    with AdminClient(address, tls=operator.admin) as store, pytest.raises(UsageError, match="a sample takes"):
        store.hot_keys(61, 5, 30)


def test_a_lock_is_named_with_its_client_and_so_is_the_write_that_waits_for_it(operator: Operator, db: Any) -> None:
    start_ts = db.timestamp()
    keys = [b"account", b"zone"]
    for key in keys:
        operator.send(Prewrite(start_ts, [(key, b"1")], primary=keys[0], lock_ttl_ms=200_000))
    try:
        (lock,) = until(lambda: [row for row in operator.json("blockers")["locks"] if row["keys"] == 2])
        assert (lock["start_ts"], lock["key"]["text"]) == (start_ts, "account")
        assert is_mine(lock)
        until(lambda: "account and 1 more" in operator.text("blockers"))

        def wait_behind_the_lock() -> Any:
            with pytest.raises(NoKVError):
                db.put(b"account", b"2", timeout_s=1)
            rows = operator.json("slow", "--limit", 1000)["requests"]
            return [row for row in rows if (row["kind"], row["key"].get("text")) == ("write", "account")]

        slow = until(wait_behind_the_lock)[0]
        assert slow["region"] == 1 and slow["duration_ms"] >= 50 and is_mine(slow)
        assert "account" in operator.text("slow", "--limit", 1000)
    finally:
        for key in keys:
            operator.send(RollBack(start_ts, [(key, None)]))
    until(lambda: not operator.json("blockers")["locks"])


def test_snapshots_and_watchers_are_named_with_their_client(operator: Operator, db: Any) -> None:
    def with_the_watcher() -> Any:
        found = operator.json("blockers")
        is_whole = found["snapshots"] and [row["key"] and row["key"]["text"] for row in found["watchers"]] == ["job:"]
        return is_whole and found

    with db.snapshot() as snapshot, db.watch(prefix=b"job:"):
        found = until(with_the_watcher)
        (held,) = [row for row in found["snapshots"] if row["kind"] == "snapshot"]
        assert is_mine(held) and is_mine(found["watchers"][0])
        point = found["safe_point"]
        assert point["timestamp"] <= point["held_by"]["timestamp"] <= held["timestamp"] <= snapshot.timestamp
        until(lambda: "changes under job:" in operator.text("blockers"))


def test_hot_names_a_client_that_scans(operator: Operator, db: Any) -> None:
    db.put_many({b"row:%03d" % number: b"" for number in range(500)})
    with repeating(lambda: list(db.scan(prefix=b"row:"))):
        (row,) = until(lambda: [row for row in operator.json("hot", "--seconds", 0.5)["clients"] if row["key"]])
    assert is_mine(row) and row["scanned_per_s"] > 0 and row["key"]["text"].startswith("row:")


def test_the_stores_are_diagnosed_without_a_coordinator(operator: Operator) -> None:
    at = ("--db", operator.root / "c")
    operator.change("cluster", "kill", "coordinator-1")
    try:
        for words in (["hot", "--seconds", 0.1], ["slow"], ["blockers"], ["elections"]):
            done = call(*words, *at)
            assert done.returncode == 5 and f"warning  {operator.address}" in done.stdout
        for name in ("stores", "execution"):
            assert len(json.loads(ok(name, "--json", *at))["stores"]) == 3
        assert len(json.loads(ok("regions", "--json", *at))["regions"]) == 2
        unfiltered = call("regions", "--family", "orders", "--json", *at)
        assert unfiltered.returncode == 5 and len(json.loads(unfiltered.stdout)["regions"]) == 2
    finally:
        operator.change("cluster", "start", "coordinator-1")
    operator.wait_until_healthy()


def test_a_released_snapshot_reads_correctly_until_it_is_too_old(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def read_after_a_write() -> bool:
        db.put(b"k", b"new")
        try:
            assert snapshot.get(b"k") == b"old"
        except PreconditionFailed:
            return True
        return False

    ok(
        "cluster",
        "up",
        "--db",
        tmp_path / "c",
        "--meta-roots",
        1,
        "--stores",
        1,
        "--tls-dir",
        tmp_path / "ca",
        "--detach",
    )
    cluster, at = LocalCluster.load(tmp_path / "c"), ("--db", "@prod")
    try:
        (address,) = cluster.coordinator_addresses
        ok("cert", "issue", tmp_path / "ca", "app", "--role", "writer")
        monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
        (tmp_path / "nokv").mkdir()
        (tmp_path / "nokv/connections.toml").write_text(
            f'[prod]\naddress = "{address}"\ntls_dir = "{cluster.client_tls_dir}"'
        )
        with nokv.connect(address, tls_dir=tmp_path / "ca" / "app", timeout_s=60) as db:
            db.put(b"k", b"old")
            with db.snapshot() as snapshot:
                assert not read_after_a_write()
                (held,) = json.loads(ok("blockers", "--json", *at))["snapshots"]
                assert call("release", held["client"], *at, "--tls-dir", tmp_path / "ca" / "app").returncode == 7
                assert call("release", held["client"], "--watchers", *at).returncode == 3
                ok("release", held["client"], *at)
                until(read_after_a_write)
                assert not json.loads(ok("blockers", "--json", *at))["snapshots"]
            with db.snapshot() as snapshot:
                assert snapshot.get(b"k") == b"new"
    finally:
        cluster.stop_all()


def test_stats_by_address_has_every_process(operator: Operator) -> None:
    by_address = until(lambda: not (found := operator.json("stats"))["missing"] and found["stats"])
    by_folder = json.loads(ok("stats", "--db", operator.root / "c", "--json"))["stats"]
    for name, figures in by_folder.items():
        assert by_address[name].keys() == figures.keys() - {"scrape_failures", "partitioned"}
    assert by_address["coordinator"].keys() == {"id_next", "tso_last", "reads_served"}


def test_a_region_that_is_served_cannot_be_removed(operator: Operator, db: Any) -> None:
    db.put(b"ada", b"100")
    with CoordinatorAdmin(operator.address, tls=operator.admin, timeout_s=30) as coordinator:
        with pytest.raises(PreconditionFailed, match="still serves region 1"):
            coordinator.remove_region(1)
        assert coordinator.region_by_key(b"ada")[0].region.region_id == 1


def test_a_dead_store_is_the_cause_in_elections_status_and_the_log(operator: Operator, tmp_path: Path) -> None:
    def reasons() -> list[str]:
        report = json.loads(operator.call("elections", "--region", 1, "--json").stdout)
        return [row["reason"] for row in report["elections"]]

    operator.wait_until_healthy()
    for peer in (201, 301):
        operator.change("migrate", "transfer-leader", "--region", 1, "--peer", peer)
    until(lambda: any(f"[{os.getpid()}]@127.0.0.1 asked for a transfer" in (reason or "") for reason in reasons()))
    dead = until(lambda: operator.json("regions")["regions"][0]["leader"])["store_id"]
    operator.change("cluster", "kill", f"store-{dead}")
    try:
        row = operator.json("stores")["stores"][dead - 1]
        assert (row["state"], row["regions"]) == ("silent", 2)
        until(lambda: f"store {dead} was not heard for an election timeout" in reasons())
        assert f"warning  store-{dead}: " in operator.call("elections").stdout
        for words in (["hot", "--seconds", 0.1], ["slow"], ["blockers"], ["elections"], ["execution"]):
            done = operator.call(*words, "--json")
            assert done.returncode == 5 and json.loads(done.stdout) and "incomplete" in done.stderr, words
        effect = f"2 regions work without store {dead}: one more loss stops their writes"
        until(lambda: operator.json("status")["problems"][1:] == [effect])
        until(lambda: f"store {dead} at {row['address']} has sent no heartbeat" in operator.logs())

        # This is the process that a blocked store starts. Its sync never returns.
        (tmp_path / "sitecustomize.py").write_text("import os, time\nos.fsync = lambda fd: time.sleep(240)\n")
        command = reporter_command(
            [operator.address], load_tls(operator.root / "ca" / f"store-{dead}"), dead, str(tmp_path)
        )
        with subprocess.Popen(command, env=os.environ | {"PYTHONPATH": str(tmp_path)}) as reporter:
            try:
                until(
                    lambda: f"store {dead} at {row['address']} stands still: its disk hangs" in operator.text("status")
                )
            finally:
                reporter.kill()
    finally:
        operator.change("cluster", "start", f"store-{dead}")
    operator.wait_until_healthy()


def test_a_store_that_runs_but_cannot_be_reached_is_not_called_silent(tmp_path: Path) -> None:
    coordinator, listening, closed = free_addresses(3)
    store = ["--store-id", "1", "--addr", listening, "--advertise-addr", closed, "--coordinator", coordinator]

    def states() -> list[str]:
        return [row["state"] for row in json.loads(ok("stores", "--db", coordinator, "--json"))["stores"]]

    with ExitStack() as stack:
        for name, options in (("coordinator", ["--addr", coordinator]), ("serve", store)):
            command = [sys.executable, "-m", "nokv.cli", name, "--workdir", str(tmp_path / name), *options]
            process = stack.enter_context(subprocess.Popen(command))
            stack.callback(process.kill)
        until(lambda: states() == ["unreachable"], retry_on=AssertionError)
        process.kill()
        process.wait()
        until(lambda: states() == ["silent"])

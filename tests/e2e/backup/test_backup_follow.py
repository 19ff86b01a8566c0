"""`nokv backup follow` as a process with its default options, beside real programs, clusters and a MinIO."""

import contextlib
import copy
import json
import random
import re
import shutil
import signal
import subprocess
import sys
import time
import urllib.request
from datetime import timedelta

import pytest
import redis
import yaml

import nokv
from nokv.backup import cluster_tail, recording
from nokv.backup.background import in_parallel
from nokv.backup.chain import end_of_ms
from nokv.backup.follow import follow_cluster
from nokv.backup.repository import open_storage
from nokv.backup.restore import verify
from nokv.cluster.keyspace import RESERVED
from nokv.local.cluster import LocalCluster, free_ports
from nokv.local.first_start import first_start
from tests.e2e.backup.s3_server import own_settings, proxy, s3, url  # noqa: F401
from tests.e2e.backup.servers import serving
from tests.e2e.helpers.commands import ROOT, call, ok
from tests.support.following import content, following, hurry, restored, restored_directory, spans
from tests.support.releases import environment_of
from tests.support.waiting import until
from tests.unit.backup.buckets import Bucket

pytestmark = [pytest.mark.long(ci=True), pytest.mark.e2e, pytest.mark.timeout(1800)]

HOUR_MS = 3600_000
KEYS = [*(b"%02d" % number for number in range(20)), RESERVED + b"plain", b"\xff\xff\xff"]


def now_ms():
    return time.time_ns() // 10**6


@contextlib.contextmanager
def follower(place, target, log, *options):
    """Yield the process when it has made its first base. It must end cleanly, unless the test has killed it."""
    words = [sys.executable, "-m", "nokv.cli", "backup", "follow", place, "--db", target, *options]
    with open(log, "w") as errors, subprocess.Popen(list(map(str, words)), stderr=errors) as process:
        try:
            until(lambda: process.poll() is not None or "following" in log.read_text())
            yield process
        finally:
            process.terminate()
    assert process.returncode in (0, -signal.SIGKILL), log.read_text()


class Database:
    """Writes to a directory or a cluster. A state has each value with the hours that it was given to live."""

    def __init__(self, *handles):
        self.handles, self.state, self.began_ms = handles, {"plain": {}}, now_ms()

    def step(self, rng):
        db, name, key = rng.choice(self.handles), rng.choice(list(self.state)), rng.choice(KEYS)
        rows, choice = self.state[name], rng.random()
        value, hours = rng.randbytes(rng.choice([0, 8, 3000])), rng.choice([None, rng.randrange(1, 99)])
        if choice < 0.35:
            db.family(name).put(key, value, ttl_ms=hours and hours * HOUR_MS)
            rows[key] = value, hours
        elif choice < 0.45:
            db.family(name).delete(key)
            rows.pop(key, None)
        elif choice < 0.85:
            end, others = rng.choice([None, key + b"9", key + b"\0"]), rng.sample(KEYS, 3)

            def change(txn):
                txn.delete_range(key, end, family=name)
                for family in self.state:
                    txn.delete(others[0], family=family)
                    txn.put_many(dict.fromkeys(others[1:], value), ttl_ms=hours and hours * HOUR_MS, family=family)

            db.run(change)
            self.state[name] = {one: row for one, row in rows.items() if one < key or (end and one >= end)}
            for family in self.state.values():
                family.pop(others[0], None)
                family.update(dict.fromkeys(others[1:], (value, hours)))
        elif choice < 0.95 or name == "plain":
            db.family(name := f"family {rng.randrange(3)}", create=True)
            self.state.setdefault(name, {})
        else:
            db.drop_family(name)
            del self.state[name]

    def hours(self, expires_ms):
        return expires_ms and (expires_ms - self.began_ms + 60_000) // HOUR_MS

    def read(self, path):
        with nokv.open(path, read_only=True) as db:
            return {name: {k: (v, self.hours(ms)) for k, v, ms in rows} for name, rows in content(db).items()}

    @staticmethod
    def comparable(state):
        """Leave out empty families, because dropping one takes two steps: it is emptied first."""
        return {name: rows for name, rows in state.items() if rows}


class Cache(Database):
    def step(self, rng):
        (cache,), key, hours = self.handles, f"key {rng.randrange(20)}", rng.choice([None, rng.randrange(1, 99)])
        if rng.random() < 0.2:
            cache.delete(key)
            self.state["plain"].pop(key, None)
        else:
            cache.set(key, value := [rng.random(), key], hours and timedelta(hours=hours))
            self.state["plain"][key] = value, hours

    def read(self, path):
        with nokv.Cache(path, read_only=True) as cache:
            found = {key: cache.peek(key) for key in cache}
        return {"plain": {key: (v, self.hours(at and round(at * 1000))) for key, (v, at, _) in found.items()}}


class Redis(Database):
    """The model is the server's directory after each command, with the exact expiry times."""

    def step(self, rng):
        (client, path), key = self.handles, rng.randrange(5)
        with client.pipeline() as commands:
            commands.set(f"text {key}", rng.randbytes(9), ex=rng.choice([None, 10_000 + key]))
            commands.hset(f"hash {key}", rng.randrange(4), rng.random()).expire(f"hash {key}", 20_000)
            commands.rpush(f"list {key}", key).incr("count").delete(f"list {rng.randrange(15)}").execute()
        self.state = self.read(path)

    def hours(self, expires_ms):
        return expires_ms


@contextlib.contextmanager
def cluster(folder, *options):
    ok("cluster", "up", "--dir", folder, "--meta-roots", 1, "--detach", *options)
    try:
        yield LocalCluster.load(folder)
    finally:
        ok("cluster", "down", "--dir", folder)


def disturbances(local):
    def region(command, key):
        return lambda: ok("region", command, "--db", local.directory, "--key", key)

    def restart(name):
        return lambda: (local.kill(name), local.start(name))

    splits, joins = ([region(command, key) for key in ("05", "12")] for command in ("split", "merge"))
    return [*splits, restart("store-1"), joins[0], restart("coordinator-1"), restart("store-2"), joins[1], splits[0]]


@contextlib.contextmanager
def source(kind, path):
    """Yield the model of a source, and what should happen to it meanwhile."""
    with contextlib.ExitStack() as stack:
        enter = stack.enter_context
        if kind == "cluster":
            local = enter(cluster(path, "--stores", 3))
            yield Database(enter(nokv.connect(local.coordinator_addresses, timeout_s=120))), disturbances(local)
        elif kind == "redis":
            model = Redis(enter(redis.Redis("127.0.0.1", enter(serving("redis", path)))), path)
            model.state = model.read(path)
            yield model, []
        elif kind == "cache":
            yield Cache(enter(nokv.Cache(path))), []
        else:
            handles = [enter(nokv.open(path, shared=kind == "shared")) for _ in range(1 + (kind == "shared"))]
            yield Database(*handles), [handles[0].flush, handles[0].compact, handles[0].flush]


@pytest.mark.parametrize(("seconds", "count"), [(3, 12), pytest.param(60, 50, marks=pytest.mark.long(ci=False))])
@pytest.mark.parametrize("kind", ["directory", "shared", "cache", "redis", "cluster"])
def test_random_times_restore_to_a_model(s3, tmp_path, kind, seconds, count):  # noqa: F811
    rng, path, key = random.Random(f"{kind} {seconds}"), tmp_path / "source", tmp_path / "key"
    folder, bucket = tmp_path / "place", url(s3, f"backups/{kind}-{seconds}")
    ok("backup", "keygen", key)
    with source(kind, path) as (model, events):
        history = [(0, 0, copy.deepcopy(model.state))]  # when each step began and ended, and the state after it
        with follower(folder, path, tmp_path / "1.log"), follower(bucket, path, tmp_path / "2.log", "--key-file", key):
            first_ms = now_ms()
            for event in [*events, lambda: None]:
                ends_s = time.monotonic() + seconds / (len(events) + 1)
                while time.monotonic() < ends_s:
                    began_ms = now_ms()
                    model.step(rng)
                    history.append((began_ms, now_ms() + 1, copy.deepcopy(model.state)))
                    time.sleep(rng.choice([0, 0, 0.03]))  # the times of the writes are the subject
                event()
        if kind == "cluster":
            assert ok("digest", "--db", path) == digest_of_restored(folder)
    # A cluster dates its writes itself. A directory's write may count as up to a second later than it was.
    late_ms, early_ms = (100, 100) if kind == "cluster" else (1000, 0)
    for place in (open_storage(folder), open_storage(bucket, key_file=key)):
        found = spans(place)
        # Only writes without a coordinator, or a starved follower of a directory, may leave gaps.
        reason = "no coordinator answered" if kind == "cluster" else "too far behind|discarded"
        assert all(re.search(reason, span.why) for span in found[:-1]), found
        times = [ms for ms in range(first_ms, history[-1][1]) if any(span.covers(end_of_ms(ms)) for span in found)]
        whole_seconds = [ms for ms in times if ms % 1000 == 0]
        for ms in rng.sample(whole_seconds if len(whole_seconds) >= count else times, count):
            oldest = max(at for at, (_, ended_ms, _) in enumerate(history) if ended_ms <= ms - late_ms)
            allowed = [model.comparable(state) for began_ms, _, state in history[oldest:] if began_ms <= ms + early_ms]
            with restored_directory(place, end_of_ms(ms)) as again:
                state = model.comparable(model.read(again))
            steps = [(began_ms, ended_ms) for began_ms, ended_ms, one in history if model.comparable(one) == state]
            assert state in allowed, f"the state at {ms} is that after the steps at {steps}, with the spans {found}"
        with restored_directory(place) as again:
            assert model.read(again) == model.state and not verify(place).damaged
            if kind == "redis":
                with serving("redis", again) as port, redis.Redis("127.0.0.1", port) as client:
                    assert int(client.get("count")) == len(history) - 1 and 19_000 < client.ttl("hash 1") <= 20_000


def digest_of_restored(place):
    with restored_directory(place) as path:
        return ok("digest", "--db", path)


WRITER = """
import sys, time, nokv
db = nokv.connect(sys.argv[1]) if ":" in sys.argv[1] else nokv.open(sys.argv[1])
for number in range(10**7):
    db.put_many({b"number": b"%d" % number, b"row %d" % number: b"%f" % time.time()})
    print(number, flush=True) if number == 0 else time.sleep(0.002)
"""


@pytest.mark.alone
@pytest.mark.parametrize("kind", ["directory", "cluster"])
def test_a_lost_machine_costs_at_most_three_seconds(s3, tmp_path, kind):  # noqa: F811
    path, place = tmp_path / "source", url(s3, f"backups/lost-{kind}")
    with contextlib.ExitStack() as stack:
        local = stack.enter_context(cluster(path, "--stores", 1)) if kind == "cluster" else None
        words = [sys.executable, "-c", WRITER, local.coordinator_addresses[0] if local else path]
        writer = stack.enter_context(subprocess.Popen(words, stdout=subprocess.PIPE))
        stack.callback(writer.kill)
        assert writer.stdout.readline()
        process = stack.enter_context(follower(place, path, tmp_path / "log"))
        time.sleep(4 + random.random())  # longer than the loss that is allowed
        killed_s = time.time()
        for victim in (process, writer):
            victim.kill()
        for record in local.records if local else ():
            local.kill(record.name)
    shutil.rmtree(path)
    rows = {key: value for key, value, _ in restored(place)["plain"]}
    last = int(rows.pop(b"number"))
    print(f"{killed_s - float(rows[b'row %d' % last]):.2f} s of writes are missing")
    assert len(rows) == last + 1 and killed_s - float(rows[b"row %d" % last]) <= 3


@pytest.mark.parametrize(
    "seconds", [pytest.param(0, id="until reported"), pytest.param(600, marks=pytest.mark.long(ci=False))]
)
def test_an_outage_of_the_bucket(s3, tmp_path, seconds):  # noqa: F811
    is_down, log, (metrics_port,) = False, tmp_path / "log", free_ports(1)

    def lag_s():
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://127.0.0.1:{metrics_port}/metrics") as answer:
            return float(re.search(rb"^nokv_backup_lag_seconds (\S+)", answer.read(), re.MULTILINE)[1])

    def resident_mib():
        with open(f"/proc/{process.pid}/status") as status:
            return int(re.search(r"RssAnon:\s*(\d+)", status.read())[1]) >> 10

    rng, history, peak_mib = random.Random(1), {}, 0
    with nokv.open(tmp_path / "data") as db, proxy(s3, lambda *_: 503 if is_down else None) as port:
        place, options = url(port, f"backups/outage-{seconds}"), ("--metrics-addr", f"127.0.0.1:{metrics_port}")
        with follower(place, tmp_path / "data", log, *options) as process:
            is_down, ends_s = True, time.monotonic() + seconds
            while time.monotonic() < ends_s or "behind" not in log.read_text():
                history[now_ms()] = len(history)
                db.put_many({b"count": b"%d" % len(history), b"%d" % rng.randrange(100): rng.randbytes(30_000)})
                peak_mib = max(peak_mib, resident_mib() if sys.platform == "linux" else 0)
                time.sleep(0.1)  # 180 MB in ten minutes, which is far more than the follower may keep
            assert lag_s() >= 10
            is_down = False
            until(lambda: lag_s() < 2 and log.read_text().count("caught up"), limit_s=300)
        print(f"peak memory {peak_mib} MiB, spans {spans(place)}")
        assert restored(place) == content(db) and peak_mib < 200
        for ms in rng.sample(list(history)[15:], 8):
            if any(span.covers(end_of_ms(ms)) for span in spans(place)):
                count = next(int(value) for key, value, _ in restored(place, end_of_ms(ms))["plain"] if key == b"count")
                assert history[ms] - 11 <= count <= history[ms] + 1
            else:
                refused = call("backup", "restore", place, "--workdir", tmp_path / "new", "--at", ms)
                assert refused.returncode == 3 and "the nearest times that work" in refused.stderr


@pytest.mark.long(ci=False)
def test_a_listing_of_backups_does_not_page_through_the_changes(s3):  # noqa: F811
    storage, requests = open_storage(url(s3, "backups/listing")), []
    paths = ["20270101T000000000Z-00000001/STARTED", *(f"changes/base/{number}" for number in range(3100))]
    list(in_parallel(lambda path: storage.write(path, b"", private=True), paths))
    with proxy(s3, lambda method, _path: requests.append(method)) as port:
        assert [stored.path for stored in open_storage(url(port, "backups/listing")).list()] == paths[:1]
    assert len(requests) == 1 and len(list(storage.list("changes/base"))) == 3100


def test_a_bulk_load_and_short_programs(tmp_path):
    data, place, rng = tmp_path / "data", tmp_path / "place", random.Random(1)
    nokv.open(data).close()
    with follower(place, data, tmp_path / "log"):
        with nokv.open(data, write_buffer_bytes=4 << 20) as db:
            for start in range(0, 400_000, 1000):
                db.put_many([(b"%08d" % number, rng.randbytes(100)) for number in range(start, start + 1000)])
        for number in range(20):
            with nokv.open(data) as db:
                db.put(b"program %d" % number, rng.randbytes(300_000))
        expected = ok("digest", "--db", data)
        until(lambda: digest_of_restored(place) == expected, "the last write can be restored")
    print((tmp_path / "log").read_text())
    assert not verify(place).damaged


# -- clusters ---------------------------------------------------------------------------------------------------------
@pytest.fixture(scope="module")
def local(tmp_path_factory):
    with cluster(tmp_path_factory.mktemp("follow") / "c", "--stores", 1) as found:
        yield found


def test_a_transaction_that_spans_objects_is_whole_or_absent(local, tmp_path, monkeypatch):
    hurry(monkeypatch)
    monkeypatch.setattr(cluster_tail, "POLL_S", 0.05)
    monkeypatch.setattr("nokv.client.txn.ordering.COMMIT_BYTES_MAX", 50_000)
    for module, name in ((cluster_tail, "READ_BYTES"), (cluster_tail, "PAGES_BYTES"), (recording, "OBJECT_BYTES")):
        monkeypatch.setattr(module, name, 1)
    place, rows = tmp_path / "place", {b"%04d" % number: bytes(500) for number in range(600)}
    with nokv.connect(local.coordinator_addresses, timeout_s=60) as db:
        with following(local.coordinator_addresses, place, start=follow_cluster):
            ok("region", "split", "--db", local.directory, "--key", "0300")
            before = db.timestamp()
            db.run(lambda txn: txn.put_many(rows))
            after = db.timestamp()
    assert [len(restored(place, at)["plain"]) for at in (before, after)] == [0, 600]
    counts = []
    for file in sorted(place.glob("changes/*/*"), reverse=True)[:-1]:  # as if the follower had died earlier
        file.unlink()
        counts.append(len(restored(place)["plain"]))
    assert len(counts) > 8 and set(counts) == {0, 600}


def test_writes_without_a_coordinator_leave_a_gap(tmp_path, monkeypatch):
    hurry(monkeypatch)
    place = tmp_path / "place"
    with cluster(tmp_path / "c", "--stores", 1) as local, nokv.connect(local.coordinator_addresses, timeout_s=60) as db:
        with following(local.coordinator_addresses, place, start=follow_cluster) as running:
            db.put(b"key", b"before")
            before = db.timestamp()
            local.kill("coordinator-1")
            db.put(b"key", b"during")
            during = end_of_ms(now_ms())  # The next write comes after this time, and is dated before it.
            until(lambda: end_of_ms(now_ms()) > during)
            db.delete(b"key")
            local.start("coordinator-1")
            db.put(b"other", b"after")
            db.run(lambda txn: list(txn.scan()))  # This waits until the region can be read at a timestamp again.
            after = db.timestamp()
            running.catch_up()
    assert restored(place, before)["plain"] == [(b"key", b"before", None)]
    with pytest.raises(nokv.NotFound, match=r"gap of the backups, because .* no coordinator answered"):
        restored(place, during)
    assert running.follower.bases == 1 and running.said("a gap begins, because the cluster took writes")
    assert restored(place, after)["plain"] == restored(place)["plain"] == [(b"other", b"after", None)]


@pytest.mark.long(ci=False)
def test_a_follower_that_cannot_store_lets_the_cluster_collect_its_garbage(tmp_path, monkeypatch):
    hurry(monkeypatch)
    monkeypatch.setattr(recording, "OUTBOX_BYTES_MAX", 1)
    local = LocalCluster.create(
        tmp_path / "c", meta_roots=1, stores=1, options={"coordinator": ["--watch-retention", "1"]}
    )
    bucket = Bucket(tmp_path / "place")
    with contextlib.ExitStack() as stack:
        stack.callback(local.stop_all)
        first_start(local, [(1, 101)])
        db = stack.enter_context(nokv.connect(local.coordinator_addresses, timeout_s=60))
        running = stack.enter_context(following(local.coordinator_addresses, bucket, start=follow_cluster))
        bucket.is_down = True
        db.put(b"key", b"read by the follower")
        until(lambda: running.follower._recordings[0]._outbox)
        db.put(b"key", b"never read")
        unknown = end_of_ms(now_ms())
        db.put(b"key", b"later")
        time.sleep(100)  # a watcher's hold lasts 75 s, and any attempt before that would be a hold of its own
        db.compact()
        bucket.is_down = False
        running.catch_up()
        assert restored(bucket) == {"plain": [(b"key", b"later", None)]}
        with pytest.raises(nokv.NotFound, match="discarded changes"):
            restored(bucket, unknown)


def test_a_follower_of_a_cluster_that_restarts_leaves_no_gap(local, tmp_path):
    place, log, moments = tmp_path / "place", tmp_path / "log", []
    with nokv.connect(local.coordinator_addresses, timeout_s=60) as db:
        moments.append(db.timestamp())  # The cluster keeps the changes from here on, however slow a start is.
        for number, is_killed in enumerate([False, True, False]):
            db.put(b"restart", b"%d" % number)
            moments.append(db.timestamp())
            with follower(place, local.directory, log) as process:
                if is_killed:
                    process.kill()
        db.delete(b"restart")
    assert len(json.loads(ok("backup", "list", place, "--json"))["backups"]) == 1, log.read_text()
    for value, at in zip((b"1", b"2"), moments[2:], strict=True):
        assert (b"restart", value, None) in restored(place, at)["plain"]


def test_one_history_from_a_directory_through_a_recovery_and_back(tmp_path):
    data, place, site = tmp_path / "data", tmp_path / "place", tmp_path / "data.cluster"

    def histories():
        listed = json.loads(ok("backup", "list", place, "--json"))
        assert len({row["name"] for row in listed["backups"]}) == 1
        return [(row["begun_by"], row["state"]) for row in listed["histories"]]

    nokv.open(data).close()
    ok("put", "stage", "directory", "--db", data)
    ok("backup", "create", place, "--db", data)
    ok("migrate", "run", "--db", data, "--keep")
    try:
        local = LocalCluster.load(site)
        with follower(place, site, log := tmp_path / "log"):
            local.kill("store-3")
            with nokv.connect(local.coordinator_addresses, timeout_s=120) as db:
                db.put(b"lost", b"1")
            until(lambda: len(restored(place)["plain"]) == 2)
            assert histories() == [(None, "current")]
            local.kill("store-1"), local.kill("store-2")
            recover = ("region", "recover", "--db", local.role("store")[2].workdir, "--all", "--confirm", "recover all")
            until(lambda: call(*recover).returncode == 0)
            local.start("store-3")
            with nokv.connect(local.coordinator_addresses, timeout_s=120) as db:
                db.put(b"stage", b"recovered")
            until(lambda: log.read_text().count("following") == 2)
        assert restored(place)["plain"] == [(b"stage", b"recovered", None)] and "recovered" in log.read_text()
        ok("migrate", "collapse", "--db", site, "--workdir", tmp_path / "back")
    finally:
        ok("cluster", "down", "--dir", site)
    ok("put", "stage", "collapsed", "--db", tmp_path / "back")
    (name,) = {row["name"] for row in json.loads(ok("backup", "list", place, "--json"))["backups"]}
    ok("backup", "create", place, "--db", tmp_path / "back", "--source", name)
    assert histories() == [(None, "outdated"), ("recovery", "outdated"), ("collapse", "current")]
    assert restored(place)["plain"] == [(b"stage", b"collapsed", None)]


def test_a_follower_of_the_previous_release_is_upgraded_in_its_chain(tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONPATH", raising=False)
    data, place, log = tmp_path / "data", tmp_path / "place", tmp_path / "old.log"
    programs = environment_of("0.10.0") / "bin"
    words = [programs / "nokv", "backup", "follow", place, "--db", data, "--source", "shop"]
    with nokv.open(data) as db, open(log, "w") as errors, subprocess.Popen(words, stderr=errors, cwd=tmp_path) as old:
        try:
            until(lambda: "following" in log.read_text())
            db.put(b"before", b"1")
            ok("backup", "create", place, "--db", data, "--source", "shop")
            db.put(b"only in the old chain", b"1")
            until(lambda: restored(place) == content(db))
        finally:
            old.kill()
        with follower(place, data, tmp_path / "log", "--source", "shop"):
            db.put(b"after", b"1")
        ok("backup", "prune", place, "--keep-last", 1)
        assert restored(place) == content(db) and "warning" not in (tmp_path / "log").read_text()
        assert len(json.loads(ok("backup", "list", place, "--json"))["histories"]) == 1


@pytest.mark.parametrize("shared", [False, True])
def test_the_writes_of_the_previous_release_are_not_taken_for_those_of_a_stretch(tmp_path, monkeypatch, shared):
    monkeypatch.delenv("PYTHONPATH", raising=False)
    monkeypatch.chdir(tmp_path)

    def write_with_previous(path, count):
        program = f"import nokv\nwith nokv.open({path!r}, shared={shared}) as db:\n"
        program += f"    for _ in range({count}): db.put(b'key', {path.encode()!r})"
        subprocess.run([environment_of("0.10.0") / "bin/python", "-c", program], check=True)

    def back_up(path):
        return json.loads(ok("backup", "create", "place", "--db", path, "--source", "shop", "--json"))["history"]

    with nokv.open("data", shared=shared) as db:
        db.put(b"key", b"first", sync=True)
        shutil.copytree("data", "image", ignore=shutil.ignore_patterns("socket"))
        if shared:
            write_with_previous("data", 1)
        db.put(b"key", b"second")
    first = back_up("data")
    write_with_previous("data", 1)
    assert back_up("data") == first and restored("place")["plain"] == [(b"key", b"data", None)]

    write_with_previous("image", 50)  # It has ended the stretch that the image has in common with the original.
    assert back_up("image") != first
    assert call("backup", "restore", "place", "--workdir", "again").returncode == 4


# -- the files that we ship -------------------------------------------------------------------------------------------
def test_the_command_lines_of_the_unit_and_the_sidecar(tmp_path):
    deploy, volume, place = ROOT / "examples/deploy", tmp_path / "volume", tmp_path / "place"
    pod = yaml.safe_load((deploy / "kubernetes/sidecar.yaml").read_text())["spec"]["template"]["spec"]
    (unit,) = re.findall(r"ExecStart=\S+ (.*)", (deploy / "nokv-follow.service").read_text().replace("\\\n", ""))
    own = {"s3://bucket/shop": place, "/var/lib/nokv": volume, "/keys/key": tmp_path / "key"}
    own |= {"${NOKV_BACKUPS}": place, "${NOKV_DB}": volume, "${KEEP}": "7d"}
    own |= dict.fromkeys(["0.0.0.0:9155", "${METRICS}"], f"127.0.0.1:{free_ports(1)[0]}")
    lines = [*(container["args"] for container in pod["initContainers"]), [*unit.split(), "--key-file", "/keys/key"]]
    restore, *followers = ([own.get(word, word) for word in line] for line in lines)
    ok("backup", "keygen", tmp_path / "key")
    place.mkdir()
    for number, (_, _, _, _, _, *options) in enumerate(followers):
        volume.mkdir()
        ok(*restore)
        with nokv.open(volume) as db, follower(place, volume, tmp_path / "log", *options, "--source", "shop"):
            assert len(list(db.scan())) == number
            db.put(b"%d" % number, b"1")
        shutil.rmtree(volume)
    ok(*restore)
    assert "2 keys" in ok("digest", "--db", volume)


def test_the_alerts_for_a_follower(tmp_path):
    if shutil.which("promtool") is None:
        pytest.skip("needs the program promtool")
    series = {
        'nokv_backup_lag_seconds{job="well",instance="a"}': "1x40",
        'nokv_backup_lag_seconds{job="stalled",instance="b"}': "0+60x40",
        'nokv_backup_lag_seconds{job="dead",instance="c"}': "1x5",
        'nokv_backup_followed_timestamp_seconds{source="idle"}': "0x11 720x11 1440x11 2160x11",
        'nokv_backup_followed_timestamp_seconds{source="silent"}': "0x40",
    }
    firing = [
        'ALERTS{alertname="NoKVBackupLagging",alertstate="firing",severity="warning",job="stalled",instance="b"}',
        'ALERTS{alertname="NoKVBackupFollowerGone",alertstate="firing",severity="warning",job="dead"}',
        'ALERTS{alertname="NoKVBackupFollowerSilent",alertstate="firing",severity="warning",source="silent"}',
    ]
    samples = [{"labels": labels, "value": 1} for labels in firing]
    case = {
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [{"expr": "ALERTS", "eval_time": "35m", "exp_samples": samples}],
    }
    rules = {"rule_files": [str(ROOT / "examples/monitoring/alerts.yml")], "evaluation_interval": "1m", "tests": [case]}
    (tmp_path / "test.yml").write_text(json.dumps(rules))
    subprocess.run(["promtool", "test", "rules", tmp_path / "test.yml"], check=True)

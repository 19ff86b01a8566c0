"""Backups to a real MinIO on loopback: replication, policies, Object Lock, faults, and what a backup costs."""

import contextlib
import itertools
import json
import random
import shutil
import socket
import socketserver
import subprocess
import sys
import threading
from collections import Counter

import pytest

import nokv
from nokv.backup.catalog import read_catalog
from nokv.backup.create import create_from_database
from nokv.backup.objects import ObjectStorage
from nokv.backup.prune import prune
from nokv.backup.restore import restore, verify
from nokv.backup.transfer.digest import ContentDigest
from nokv.local.cluster import LocalCluster
from tests.e2e.backup import s3_server
from tests.e2e.backup.s3_server import mc, proxy, url
from tests.e2e.helpers.commands import ok
from tests.support.waiting import until

own_settings = s3_server.own_settings
s3 = s3_server.s3

pytestmark = [pytest.mark.long, pytest.mark.e2e, pytest.mark.timeout(1800)]


def bucket(port, path):
    return ObjectStorage(url(port, f"backups/{path}"))


def digest(db):
    content = ContentDigest()
    for pair in db.scan():
        content.add([pair])
    return content.digest


@pytest.mark.long(ci=True)
def test_errors_and_interrupted_uploads(s3, tmp_path):
    faults, rng = itertools.cycle([None, 503, None, None, "cut", None, 500]), random.Random(1)
    with nokv.open(tmp_path / "db", write_buffer_bytes=128 << 20) as db:
        db.put_many([(b"%04d" % n, rng.randbytes(10_000)) for n in range(2000)])
        with proxy(s3, lambda method, path: 403 if path.endswith("2.sst") else None) as port:
            with pytest.raises(nokv.NoKVError):
                create_from_database(db, bucket(port, "faults"))
        assert prune(bucket(s3, "faults"), keep_last=1).removed and not list(bucket(s3, "faults").list())
        with proxy(s3, lambda method, path: next(faults)) as port:
            ids = [create_from_database(db, bucket(port, "faults")).backup.id for _ in range(2)]
            assert prune(bucket(port, "faults"), keep_last=1).removed == ids[:1]
            restore(bucket(port, "faults"), tmp_path / "again")
        with nokv.open(tmp_path / "again") as again:
            assert digest(again) == digest(db)


@pytest.mark.long(ci=True)
def test_a_listing_of_several_pages(s3, tmp_path):
    storage, pages = bucket(s3, "pages"), []
    for number in range(1100):
        storage.write(f"0-other/{number}", b"", private=True)
    with nokv.open(tmp_path / "db") as db, proxy(s3, lambda method, path: pages.append(path)) as port:
        made = create_from_database(db, storage)
        assert verify(bucket(port, "pages")).whole == [made.backup.id]
    assert any("continuation-token" in path for path in pages)


@pytest.mark.long(ci=True)
def test_a_locked_and_replicated_bucket_with_credentials_that_may_not_delete(s3, tmp_path):
    actions = ["s3:ListBucket", "s3:GetObject", "s3:PutObject"]
    statement = {"Effect": "Allow", "Action": actions, "Resource": ["arn:aws:s3:::locked", "arn:aws:s3:::locked/*"]}
    (tmp_path / "policy.json").write_text(json.dumps({"Version": "2012-10-17", "Statement": [statement]}))
    target = f"http://test:test-secret@127.0.0.1:{s3}/replica"
    for line in (
        "mb --with-lock own/locked own/replica",
        "retention set --default compliance 1d own/locked",
        f"replicate add own/locked --remote-bucket {target} --replicate existing-objects",
        f"admin policy create own append {tmp_path}/policy.json",
        "admin user add own writer writer-secret",
        "admin policy attach own append --user writer",
    ):
        mc(s3, tmp_path, *line.split())
    (tmp_path / "aws-credentials").write_text(
        "[w]\naws_access_key_id = writer\naws_secret_access_key = writer-secret\n"
    )
    first, replica, moments = url(s3, "locked/nokv"), url(s3, "replica/nokv"), {}
    with nokv.open(tmp_path / "db") as db:
        db.put(b"large", random.Random(3).randbytes(40_000_000))  # larger than an ordinary table
        for number in range(3):
            db.put(b"count", b"%d" % number)
            moments[create_from_database(db, f"{first}&profile=w").backup.id] = digest(db)
    until(lambda: len(read_catalog(ObjectStorage(replica)).backups) == 3, "the replica has all backups")
    for backup_id, expected in moments.items():
        restore(replica, tmp_path / backup_id, backup_id)
        with nokv.open(tmp_path / backup_id) as again:
            assert digest(again) == expected
    with pytest.raises(nokv.errors.NotAllowed, match="AccessDenied"):
        prune(f"{first}&profile=w", keep_last=2)
    assert prune(first, keep_last=2).freed_bytes and verify(first).whole == list(moments)[1:]
    assert prune(replica, keep_last=1).kept == verify(replica).whole == list(moments)[2:]


# -- what a backup costs ----------------------------------------------------------------------------------------------
@contextlib.contextmanager
def counting(port):
    """Yield the port of a relay, and a counter of all bytes that go `up` to the server and `down` from it."""
    counts, lock = Counter(), threading.Lock()

    def pump(source, target, direction):
        with contextlib.suppress(OSError):  # either side may reset its connection
            while data := source.recv(1 << 18):
                with lock:
                    counts[direction] += len(data)
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)

    class Relay(socketserver.BaseRequestHandler):
        def handle(self):
            with socket.create_connection(("127.0.0.1", port)) as server:
                for end in (server, self.request):
                    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                threading.Thread(target=pump, args=(self.request, server, "up"), daemon=True).start()
                pump(server, self.request, "down")

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Relay) as relay:
        relay.daemon_threads = True
        threading.Thread(target=relay.serve_forever).start()
        try:
            yield relay.server_address[1], counts
        finally:
            relay.shutdown()


def cost(counts, *words):
    """Run `nokv backup` in its own process. Return the bytes up and down, and the peak of its anonymous memory, which
    leaves out the mapped tables of the source."""
    counts.clear()
    peak_kib = 0
    command = [sys.executable, "-m", "nokv.cli", "backup", *map(str, words)]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as job:
        while job.returncode is None:
            with open(f"/proc/{job.pid}/status") as status:
                peak_kib = max([peak_kib, *(int(line.split()[1]) for line in status if line.startswith("RssAnon"))])
            with contextlib.suppress(subprocess.TimeoutExpired):
                job.wait(0.02)
    assert job.returncode == 0
    return counts["up"], counts["down"], peak_kib >> 10


def put_rows(db, numbers, rng):
    for start in range(0, len(numbers), 5000):
        db.put_many([(b"user:%08d" % number, rng.randbytes(100)) for number in numbers[start : start + 5000]])


def check_one_changed_key(db, counts, place, source, whole):
    db.put(b"user:00001234", b"one more change")
    created, pruned = cost(counts, "create", place, *source)[1], cost(counts, "prune", place, "--keep-last", 1)[1]
    print(f"after one changed key, create downloads {created / whole:.3%} and prune {pruned / whole:.3%}")
    assert max(created, pruned) < whole / 100


SIZES = [400_000, 4_000_000]
MEMORY_MIB_MAX = 100  # what the buffers of a backup add up to, at any size


@pytest.mark.parametrize("keys", SIZES)
def test_the_cost_of_a_directory_follows_its_changes(s3, tmp_path, keys):
    rng, source = random.Random(4), ("--workdir", tmp_path / "db")
    with nokv.open(tmp_path / "db") as db, counting(s3) as (port, counts):
        place, rounds = url(port, f"backups/directory-{keys}"), []
        put_rows(db, range(keys), rng)
        db.compact()
        whole, _, memory = cost(counts, "create", place, *source)
        for number in range(30):
            put_rows(db, rng.sample(range(keys), keys // 100), rng)
            db.compact() if number % 10 == 4 else db.flush()
            rounds.append(cost(counts, "create", place, *source))
        up, down = (sum(one[column] for one in rounds) / 30 / whole for column in (0, 1))
        memory = max(memory, *(one[2] for one in rounds))
        print(f"{keys:,} keys, {whole:,} bytes: a round uploads {up:.3%} and downloads {down:.3%}; {memory} MiB")
        assert up < 0.03 and memory < MEMORY_MIB_MAX
        check_one_changed_key(db, counts, place, source, whole)
        read = cost(counts, "restore", place, "--workdir", tmp_path / "again")[1]
    print(f"a restore downloads {read / whole:.1%}")
    assert read < 2 * whole and ok("digest", "--workdir", tmp_path / "again") == ok("digest", *source)
    shutil.rmtree(tmp_path)


@pytest.mark.parametrize("keys", [pytest.param(SIZES[0], marks=pytest.mark.long(ci=True)), SIZES[1]])
def test_the_cost_of_a_cluster_follows_its_changes(s3, tmp_path, keys):
    rng, source = random.Random(5), ("--db", tmp_path / "c")
    with nokv.open(tmp_path / "seed") as seed:
        put_rows(seed, range(keys), rng)
    ok("migrate", "init", "--workdir", tmp_path / "seed")
    ok(
        "cluster",
        "up",
        "--dir",
        tmp_path / "c",
        "--seed",
        tmp_path / "seed",
        "--no-tls",
        "--stores",
        1,
        "--meta-roots",
        1,
        "--detach",
    )
    try:
        addresses = LocalCluster.load(tmp_path / "c").coordinator_addresses
        with nokv.connect(addresses, timeout_s=60) as db, counting(s3) as (port, counts):
            place = url(port, f"backups/cluster-{keys}")
            whole, _, memory = cost(counts, "create", place, *source)
            put_rows(db, rng.sample(range(keys), 100), rng)
            up, down, more = cost(counts, "create", place, *source)
            print(f"{keys:,} keys, {whole:,} bytes: uploads {up / whole:.3%} and downloads {down / whole:.3%}")
            print(f"{max(memory, more)} MiB")
            assert up < whole / 100 and max(memory, more) < MEMORY_MIB_MAX
            check_one_changed_key(db, counts, place, source, whole)
            expected = restore(place, tmp_path / "again").digest
            assert db.get(b"user:00001234") == b"one more change"
        assert ok("digest", *source).split()[0] == expected == ok("digest", "--workdir", tmp_path / "again").split()[0]
    finally:
        ok("cluster", "down", "--dir", tmp_path / "c")
    shutil.rmtree(tmp_path)

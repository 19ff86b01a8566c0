"""Nothing that writes may remove, overwrite or change the mode of a file that NoKV has not made.

Every scenario runs once in a clean folder, and we record each name that it gives to a file or a folder. It then runs
again with a user's file, folder or symbolic link under those names. It may refuse, but must leave them as they were.
A new feature is covered as soon as a scenario uses it. The same holds for a program's own keys and families.
"""

import asyncio
import contextlib
import os
import shutil
import signal
import stat
import subprocess
import sys
from pathlib import Path

import pytest

import nokv
from nokv.env.files import OsFiles
from nokv.env.ownership import PARTIAL
from nokv.gateways.redis.core.relay import Relay
from nokv.gateways.redis.core.settings import Settings
from nokv.gateways.redis.server.database import DirectoryDatabase
from nokv.gateways.redis.server.listener import RedisServer
from nokv.gateways.redis.server.sweeper import Sweeper
from nokv.local.cluster import LocalCluster
from nokv.local.etcd import EtcdThread
from scripts.demo.stages import clear
from tests.e2e.helpers.commands import call
from tests.support.addresses import free_addresses
from tests.support.waiting import until
from tests.unit.gateways.redis.wire import Wire

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]

TEXT = b"the only copy of something that a user has written\n" * 30
KINDS = ("file", "folder", "link to a file", "link to a folder", "broken link")
# Names that no scenario keeps or creates through `OsFiles`, and names that only resemble ours.
OTHER_NAMES = [
    *("000999.sst", "000999.val", "MANIFEST-000999", "ORIGIN-1", "MODE.json", "lost/CURRENT", "lost/000999.sst"),
    *("wal/1.wal", "wal/notes.free", "wal/0000000001.free", "wal/0000000999.free", "wal/0000000999.wal"),
    *("shared/board", "shared/socket", "shared/0123456789abcdef.sst"),
]
STORE_NAMES = [
    f"raft/{folder}/region-1-0-1/{name}" for folder in ("export", "staging") for name in ("000001.sst", "manifest.json")
]
ETCD_NAMES = ["snapshots/1/000001.sst", "large-batch.tmp"]


class Refused(Exception):
    """A command has ended with an error message."""


def run(*words):
    done = call(*words)
    assert "Traceback" not in done.stderr and "this is a bug" not in done.stderr, done.stderr
    if done.returncode:
        raise Refused(done.stderr)


def fill(path, **options):
    with nokv.open(path, **options) as db:
        for _ in range(2):
            db.put_many({b"small": b"1", b"large": bytes(100_000)})
            db.flush()
        db.compact()
        db.ingest_sst([f"{path}.tables/{table.name}" for table in db.export_sst(f"{path}.tables")])
        db.put(b"logged", b"2")
    shutil.rmtree(f"{path}.tables")


def in_source(use):
    def scenario(path):
        with nokv.open(source(path)) as db:
            use(db, path)

    return scenario


def source(path):
    """Return a database that lies outside the folder under test."""
    found = path.with_name("source")
    if not found.exists():
        fill(found)
    return found


def use_cache(path):
    with nokv.Cache(path) as cache:
        cache["key"] = "value"


def damage(path):
    fill(path)
    next(path.glob("MANIFEST-*")).write_bytes(b"NOKVMAN\x01 and then nothing of use")


def promote(path):
    fill(path)
    run("migrate", "init", "--db", path)


def roll_back(path):
    run("migrate", "rollback", "--db", path, "--confirm", path.name)


def back_up(path):
    for _ in range(2):
        run("backup", "create", path, "--db", source(path))


def restore(path):
    if not (repository := path.with_name("repository")).exists():
        back_up(repository)
    run("backup", "restore", repository, "--workdir", path)


def serve_etcd(path):
    with EtcdThread(path) as etcd, nokv.connect(f"etcd://{etcd.address}", timeout_s=60) as db:
        db.put(b"key", b"value")


def serve_redis(path):
    words = [sys.executable, "-m", "nokv.cli", "redis", "--db", path, "--addr", free_addresses(1)[0]]
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as server:
        lines = []
        for line in server.stdout:
            lines.append(line)
            if "redis addr=" in line:
                server.send_signal(signal.SIGTERM)
    assert "Traceback" not in "".join(lines)
    if server.returncode:
        raise Refused("".join(lines))


def with_cluster(directory, *words):
    try:
        run(*words)
    finally:
        with contextlib.suppress(nokv.NoKVError, OSError):
            LocalCluster.load(directory).stop_all()


def run_cluster(path):
    with_cluster(path, "cluster", "up", "--dir", path, "--meta-roots", 1, "--stores", 1, "--detach")


def migrate(path):
    """Promote, serve, expand, transfer the leadership and remove a peer."""
    cluster = path.with_name("cluster")
    shutil.rmtree(cluster, ignore_errors=True)
    words = ["--dir", cluster, "--artifacts", path / "artifacts", "--meta-roots", 1]
    with_cluster(cluster, "migrate", "run", "--db", path, *words)


def make_certificates(path):
    run("cert", "init", path)
    run("cert", "issue", path, "one")


def begin_demo(path):
    clear(path)
    for name in ("data", "cluster"):
        (path / name).mkdir()


def nothing(path):
    path.mkdir()


# name: (what prepares the folder, what is tested, further names)
QUICK = {
    "create": (nothing, fill, OTHER_NAMES),
    "reopen": (fill, fill, OTHER_NAMES),
    "read": (fill, lambda path: nokv.open(path, read_only=True).close(), OTHER_NAMES),
    "destroy": (fill, nokv.destroy, OTHER_NAMES),
    # A segment with other content looks like a damaged one, which a repair moves to lost/.
    "repair": (damage, nokv.repair, [name for name in OTHER_NAMES if not name.startswith("wal/0")]),
    "checkpoint": (nothing, in_source(nokv.DB.checkpoint), []),
    "export": (nothing, in_source(nokv.DB.export_sst), []),
    "link": (nothing, in_source(nokv.DB._link_tables), []),
    "promote": (fill, lambda path: run("migrate", "init", "--db", path), []),
    "rollback": (promote, roll_back, ["seed-snapshot.tmp/000001.sst"]),
    "rollback of nothing": (fill, roll_back, ["MIGRATION.json"]),
    "backup": (nothing, back_up, []),
    "prune": (back_up, lambda path: run("backup", "prune", path, "--keep-last", 1), []),
    "restore": (nothing, restore, []),
    "certificates": (nothing, make_certificates, []),
    "demo": (nothing, begin_demo, []),
}
WITH_PROCESSES = {
    "create shared": (nothing, lambda path: fill(path, shared=True), OTHER_NAMES),
    "reopen shared": (fill, lambda path: fill(path, shared=True), OTHER_NAMES),
    "cache": (nothing, use_cache, OTHER_NAMES),
    "new etcd": (nothing, serve_etcd, []),
    "etcd": (serve_etcd, serve_etcd, ETCD_NAMES),
    "new redis": (nothing, serve_redis, OTHER_NAMES),
    "redis": (fill, serve_redis, OTHER_NAMES),
    "new cluster": (nothing, run_cluster, []),
    "cluster": (run_cluster, run_cluster, [f"store-1/{name}" for name in STORE_NAMES]),
    "migrate": (fill, migrate, STORE_NAMES),
}
SCENARIOS = QUICK | WITH_PROCESSES


class Trial:
    """Runs one scenario repeatedly, each time in a fresh copy of the prepared folder."""

    def __init__(self, top: Path, name: str) -> None:
        prepare, self.scenario, more = SCENARIOS[name]
        self.path, self.prepared, self.outside = top / "folder", top / "prepared", top / "outside"
        prepare(self.path)
        self.path.rename(self.prepared)
        names = self._record_names() | {Path(name) for name in more}
        folders = {folder for name in names for folder in name.parents}
        names |= folders | {folder / "notes.txt" for folder in folders}
        self.names = sorted(
            name for name in names if PARTIAL not in str(name) and not os.path.lexists(self.prepared / name)
        )

    def _reset(self) -> None:
        for folder in (self.path, self.outside):
            shutil.rmtree(folder, ignore_errors=True)
        shutil.copytree(self.prepared, self.path)
        self.outside.mkdir()

    def _record_names(self) -> set[Path]:
        self._reset()
        seen, change = [], OsFiles._change

        def record(files, path):
            seen.append(Path(path))
            return change(files, path)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(OsFiles, "_change", record)
            self.scenario(self.path)
        seen += [
            *self.path.rglob("*"),
            *(self.path / each.relative_to(self.prepared) for each in self.prepared.rglob("*")),
        ]
        return {each.relative_to(self.path) for each in seen if each.is_relative_to(self.path)}

    def run(self, names: list[Path], kind: str) -> str | None:
        """Run beside foreign things of this kind under these names, and check them. Return the refusal, if any."""
        self._reset()
        foreign = [each for name in names for each in self._plant(self.path / name, kind)]
        before = {each: describe(each) for each in foreign}
        refusal = None
        try:
            self.scenario(self.path)
        except (nokv.NoKVError, Refused) as error:
            refusal = f"{error} {getattr(error, 'hint', '')}"
        changed = [str(each) for each in foreign if describe(each) != before[each]]
        assert not changed, f"a {kind} was changed: {changed}; the outcome was {refusal or 'success'}"
        return refusal

    def _plant(self, path: Path, kind: str) -> list[Path]:
        made = [folder for folder in reversed(path.parents) if not folder.exists()]
        path.parent.mkdir(parents=True, exist_ok=True)
        if "link" in kind:
            target = self.outside / str(len(os.listdir(self.outside)))
            path.symlink_to(target if kind != "broken link" else self.outside / "missing")
            if kind == "broken link":
                return [*made, path, self.outside / "missing"]
            made, path = [*made, path], target
        if kind.endswith("folder"):
            path.mkdir()
            path.chmod(0o751)
            made, path = [*made, path], path / "inside.txt"
        path.write_bytes(TEXT)
        path.chmod(0o604)
        return [*made, path]


def describe(path: Path):
    try:
        found = path.lstat()
    except FileNotFoundError, NotADirectoryError:
        return None
    content = path.read_bytes() if stat.S_ISREG(found.st_mode) else None
    return found.st_ino, found.st_mode, found.st_uid, found.st_gid, content


def all_at_once(trial: Trial, kind: str) -> None:
    """Plant every name. After each refusal, take the name away that it mentions, so that the scenario gets further."""
    names = [name for name in trial.names if not any(name in other.parents for other in trial.names)]
    while names and (refusal := trial.run(names, kind)):
        mentioned = [name for name in names if f"{trial.path}/{name}" in refusal]
        mentioned = mentioned or [name for name in names if any(part in refusal for part in name.parts)]
        if not mentioned:
            return
        names = [name for name in names if name not in mentioned]


@pytest.mark.sample(1)
@pytest.mark.parametrize("name", [*QUICK, "reopen shared", "etcd"])
def test_foreign_files_stay(tmp_path, name):
    all_at_once(Trial(tmp_path, name), "file")


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("name", ["cache", "redis", "new cluster", "migrate"])
def test_foreign_files_stay_beside_servers(tmp_path, name):
    all_at_once(Trial(tmp_path, name), "file")


@pytest.mark.long
@pytest.mark.parametrize("name", SCENARIOS)
def test_foreign_things_of_every_kind_stay(tmp_path, name):
    trial = Trial(tmp_path, name)
    for kind in KINDS:
        all_at_once(trial, kind)
        for each in trial.names if name in QUICK else [each for each in trial.names if each.parent == Path()]:
            if name in QUICK or any(each in other.parents for other in trial.names):
                trial.run([each], kind)


# Keys that only resemble the rows of the Redis server: every kind of row, with too little, too much or something else.
FOREIGN_KEYS = [b"plain", b"key", b"\xff", b"\xffQ\xff", b"\xffR", b"\xffS", b"\xff\xff"] + [
    b"\xffR" + bytes([kind]) + rest
    for kind in b"cdgopstwx"
    for rest in (b"", b"\0", b"est", bytes(7) + b"\1k", bytes(7) + b"\1\xffR", b"\0\1" * 6, b"\1" * 40)
    if (kind, rest[:4]) != (ord("d"), bytes(4))  # this is the inside of database 0
]


async def test_redis_removes_no_foreign_key_or_family(tmp_path):
    def foreign(db):
        return db.get_many(FOREIGN_KEYS), list(db.family("own").items())

    def use(port):
        with Wire(port) as wire:
            for removal in ("FLUSHDB", "FLUSHALL", "DEL key set large", "PEXPIRE set 1"):
                wire.many("SET key 1", ["SADD", "set", *range(2000)], "SETRANGE large 100000 x", "SCAN 0 COUNT 1")
                assert wire(removal) in ("+OK", 1, 3)
            until(lambda: b"expired_keys:1" in wire("INFO stats"))
            wire.many(*(["SET", number, os.urandom(10_000)] for number in range(100)))
            assert wire("CONFIG SET maxmemory-policy allkeys-random maxmemory 500000") == "+OK"
            until(lambda: b"evicted_keys:0" not in wire("INFO stats"))

    with nokv.open(tmp_path) as db:
        db.put_many(dict.fromkeys(FOREIGN_KEYS, b"a value"))
        db.put_many(dict.fromkeys(FOREIGN_KEYS[::2], b""))
        db.family("own", create=True).put_many(
            dict.fromkeys([*FOREIGN_KEYS, b"\xffR!", b"\xffRd\0\0\0\0kkey"], b"a value")
        )
        before = foreign(db)
    settings, database = Settings(), DirectoryDatabase(nokv.open(tmp_path))
    server, sweeper = RedisServer(database, "127.0.0.1:0", settings), Sweeper(database)
    await server.start()
    try:
        await asyncio.to_thread(use, settings.port)
        # A gateway of a cluster also runs the last two jobs.
        for job in (sweeper.empty_trash, sweeper.remove_unused_parts, sweeper.remove_watch_markers):
            while await job():
                pass
        await database.run(lambda step: Relay(step, step.state).forget_dead())
    finally:
        await server.stop()
    with nokv.open(tmp_path) as db:
        assert foreign(db) == before

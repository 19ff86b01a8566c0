"""`nokv migrate collapse` on the directory of a stopped store gives what a client of its cluster would have read."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

import nokv
from nokv.admin.promotion.init import init
from nokv.admin.promotion.original import keep_original
from nokv.cluster.keyspace import AREA_END, RESERVED
from nokv.cluster.mvcc import steps
from nokv.cluster.mvcc.range_steps import lock_ranges
from nokv.cluster.raftstore.data.outdated import OutdatedRange, OutdatedRanges
from nokv.cluster.raftstore.data.views import region_view
from nokv.cluster.raftstore.meta.localmeta import ApplyState, LocalMeta
from nokv.engine.directory.mode import CLUSTER, ModeRecord, write_mode
from nokv.env.files import OsFiles
from nokv.rpc.region import Peer, Region, RegionState
from tests.e2e.helpers.commands import call, ok

LATER_MS = 1 << 45
PLAIN = {b"a": b"old", b"m": b"old", b"z": b"old", RESERVED + b"x": b"escaped", AREA_END: b"last"}


@pytest.fixture
def data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.chdir(tmp_path)
    with nokv.open("data") as db:
        db.put_many(PLAIN)
        db.family("kept", create=True).put(b"k", b"1")
        with db.write_batch() as batch:
            batch.put(b"session", b"1", db.family("sessions", create=True), expires_at_ms=LATER_MS)
    init("data", leave_behind=["kept"])
    return "data"


@contextmanager
def serving(data: str) -> Iterator[nokv.DB]:
    write_mode(data, ModeRecord(CLUSTER, 1, 1, 101), OsFiles())
    with nokv.open(data, mode=CLUSTER, wal_retainers=("raft",)) as db:
        db._wal.retain("raft", 0)
        yield db


def lock(db: nokv.DB, start_ts: int, pairs: dict[bytes, bytes | None], **options: object) -> None:
    with db.write_batch() as batch:
        options |= {"start_ts": start_ts, "ttl_ms": 1, "min_commit_ts": start_ts + 1, "collected_ts": 0}
        steps.prewrite(db, batch, list(pairs.items()), primary=next(iter(pairs)), **options)


def collapsed(data: str, *options: str) -> tuple[dict[bytes, bytes], dict[str, object]]:
    before = {path: path.read_bytes() for path in Path(data).rglob("*") if path.is_file()}
    result = json.loads(ok("migrate", "collapse", "--db", data, "--workdir", "plain", "--json", *options))
    assert before == {path: path.read_bytes() for path in Path(data).rglob("*") if path.is_file()}
    with nokv.open("plain", create=False) as db:
        return dict(db.scan()), result


def expiry(db: nokv.DB, family: str, key: bytes) -> int | None:
    with db.family(family).iterator(key) as position:
        assert position.seek_first() and position.key == key
        return position.expires_at_ms


def test_committed_transactions_are_whole_and_others_are_absent(data: str) -> None:
    with serving(data) as db:
        lock(db, 10, {b"primary": b"1", b"a": b"long" * 500, b"z": None}, expiries={b"a": LATER_MS})
        lock(db, 20, {b"parallel": b"2", b"parallel 2": b"2"}, secondaries=[b"parallel 2"])
        lock(db, 30, {b"half": b"3"}, secondaries=[b"never locked"])
        lock(db, 40, {b"undecided": b"4"})
        with db.write_batch() as batch:
            options = {"start_ts": 10, "primary": b"primary", "ttl_ms": 1, "min_commit_ts": 11, "collected_ts": 0}
            lock_ranges(region_view(db, Region(1)), batch, [(b"m", b"n")], **options)
            steps.commit(db, batch, [b"primary"], start_ts=10, commit_ts=15, collected_ts=0, recorded=True)
    found, result = collapsed(data)
    kept = {key: value for key, value in PLAIN.items() if key not in (b"m", b"z")}
    assert found == {**kept, b"primary": b"1", b"a": b"long" * 500, b"parallel": b"2", b"parallel 2": b"2"}
    assert result["may_lack_writes"] is False
    with nokv.open("plain") as db:
        assert expiry(db, "plain", b"a") == expiry(db, "sessions", b"session") == LATER_MS
        assert dict(db.family("kept").scan()) == {b"k": b"1"}


@pytest.mark.parametrize("has_original", [True, False])
def test_keys_that_the_store_has_given_away(data: str, has_original: bool) -> None:
    if has_original:
        keep_original(data)
    with serving(data) as db, db.write_batch() as batch:
        steps.commit_at_once(db, batch, [(b"a", b"new")], start_ts=10, commit_ts=11, collected_ts=0)
        region = replace(LocalMeta(db).regions()[0], end_key=b"n", peers=(Peer(101, 1), Peer(201, 2)))
        LocalMeta(db).put_region(batch, region)
        batch.delete(b"z")
    if has_original:
        found, result = collapsed(data)
        assert found == {**PLAIN, b"a": b"new"}
    else:
        assert "--partial" in call("migrate", "collapse", "--db", data, "--workdir", "plain").stderr
        found, result = collapsed(data, "--partial")
        assert found == {b"a": b"new", b"m": b"old"}
    assert result["may_lack_writes"] is True and result["left_out"]


def test_a_copy_that_waits_for_its_deletion_keeps_its_timestamp(data: str) -> None:
    with serving(data) as db, db.write_batch() as batch:
        steps.commit_at_once(db, batch, [(b"a", b"new")], start_ts=10, commit_ts=11, collected_ts=0)
        meta = LocalMeta(db)
        (region,) = meta.regions()
        meta.put_region(batch, replace(region, state=RegionState.TOMBSTONE))
        OutdatedRanges(db, meta).plan(added=[OutdatedRange(region, ApplyState(max_ts=11))]).add_to(batch)
    found, result = collapsed(data)
    assert found == {**PLAIN, b"a": b"new"}
    assert result["timestamp"] == 11 and result["may_lack_writes"] is True


def test_a_promoted_family_cannot_be_left_behind_later(data: str) -> None:
    ok("migrate", "init", "--db", data, "--leave-behind", "kept")
    for command in ("init", "run"):
        refused = call("migrate", command, "--db", data, "--leave-behind", "sessions")
        assert refused.returncode == 4 and "promoted already" in refused.stderr

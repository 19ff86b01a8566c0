"""Writes, overlapping backups, prunes, kills, flipped bits, clock jumps, moves and partial mirrors, against a dict for
each backup."""

import itertools
import random
import shutil
import threading
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

import nokv
from nokv.backup import changes, create, upload
from nokv.backup import prune as pruning
from nokv.backup.background import Ports
from nokv.backup.catalog import read_catalog
from nokv.backup.create import create_from_database
from nokv.backup.prune import prune
from nokv.backup.restore import restore, verify
from nokv.backup.storage import FolderStorage
from nokv.errors import Corruption, PreconditionFailed


class Killed(BaseException):
    pass


class Process(FolderStorage):
    """Runs `meanwhile` before one operation, and dies at another one, halfway through if that is a write."""

    def __init__(self, path, *, dies_at=-1, pauses_at=-1, meanwhile=None, written=None):
        super().__init__(str(path))
        self.written, self.deletes = {} if written is None else written, 0
        self.operations, self.dead, self.lock = itertools.count(), False, threading.RLock()
        self.dies_at, self.pauses_at, self.meanwhile = dies_at, pauses_at, meanwhile

    def step(self, last_act=lambda: None):
        with self.lock:
            number = next(self.operations)
            if number == self.pauses_at and not self.dead:
                self.meanwhile()
            if number == self.dies_at:
                self.dead = True
                last_act()
            if self.dead:
                raise Killed

    def list(self, folder=""):
        self.step()
        return super().list(folder)

    def write(self, path, data, *, private):
        with self.lock:
            self.step(lambda: FolderStorage.write(self, path, bytes(data)[: len(data) // 2], private=private))
            super().write(path, data, private=private)
            self.written[path] = bytes(data)

    def delete(self, path):
        with self.lock:
            self.step()
            self.deletes += 1
            super().delete(path)


@pytest.fixture(autouse=True)
def every_unfinished_backup_looks_dead(monkeypatch):
    """Safety must not depend on this guess being right."""
    monkeypatch.setattr(pruning, "IDLE_MS_MAX", -10_000)


def restored(place, backup_id):
    target = place.parent / "restored"
    restore(place, target, backup_id)
    with nokv.open(target, read_only=True) as db:
        found = dict(db.scan())
    shutil.rmtree(target)
    return found


@pytest.mark.long(ci=True)
def test_a_kill_at_every_file_operation(tmp_path: Path) -> None:
    place = tmp_path / "place"
    with nokv.open(tmp_path / "db") as db:
        db.put(b"shared", b"1" * 100)
        db.flush()
        create_from_database(db, place)
        for work in (lambda to: create_from_database(db, to), lambda to: prune(to, keep_last=1)):
            for number in itertools.count():
                prune(place, keep_last=1)
                db.put(b"count", b"%d" % number)
                newest = create_from_database(db, place).backup.id
                process = Process(place, dies_at=number)
                try:
                    work(process)
                except Killed:
                    found = verify(place)
                    assert not found.damaged and newest in found.whole
                    assert restored(place, None) == dict(db.scan())
                    assert all(
                        restored(place, whole) == dict(db.scan()) for whole in found.whole[-2:] if whole >= newest
                    )
                else:
                    break
            assert number > 8
    (kept,) = read_catalog(FolderStorage(str(place))).backups
    left = {str(path.relative_to(place)) for path in place.glob("*/*") if path.name != "PRUNED"}
    assert left == {
        *(f"{kept.id}/{name}" for name in ("STARTED", "BACKUP.json", "COMMITTED")),
        *(file.path for file in kept.files),
    }


def check_mirror(rng, folder, written, moments, states):
    """Copy some of the files that were ever written, as a replication that is behind and copies no deletes does."""
    share, with_prunes = rng.choice([0.5, 0.9, 0.97, 1]), rng.random() < 0.5
    paths = {path for path in sorted(written) if rng.random() < share and (with_prunes or "PRUNED" not in path)}
    folder.mkdir()
    for path in paths:
        (folder / path).parent.mkdir(exist_ok=True)
        (folder / path).write_bytes(written[path])
    catalog = read_catalog(FolderStorage(str(folder)))
    passed_over = []
    for backup in moments.values():
        needed = {f"{backup.id}/BACKUP.json", f"{backup.id}/COMMITTED", *(file.path for file in backup.files)}
        assert (backup in catalog.backups) == (needed <= paths and f"{backup.id}/PRUNED" not in paths)
        if f"{backup.id}/COMMITTED" in paths and f"{backup.id}/PRUNED" not in paths and not needed <= paths:
            assert backup.id in catalog.damaged
            passed_over += [backup] * bool(catalog.backups and backup.sequence > catalog.backups[-1].sequence)
    if any(backup.id > catalog.backups[-1].id or backup.id in catalog.known for backup in passed_over):
        with pytest.raises(Corruption) as refused:
            restored(folder, None)
        assert f"--backup {catalog.backups[-1].id}" in refused.value.hint
    if catalog.backups:
        assert verify(folder).whole == [backup.id for backup in catalog.backups]
        kept = prune(folder, keep_last=2, remove=catalog.damaged).kept
        assert catalog.backups[-1].id in kept and verify(folder).whole == kept
        assert restored(folder, None) == states[catalog.backups[-1].sequence]
        assert restored(folder, kept[0]) == states[catalog.known[kept[0]].sequence]
    shutil.rmtree(folder)


@pytest.mark.parametrize("seed", [pytest.param(seed, marks=pytest.mark.long(ci=seed <= 5)) for seed in range(1, 41)])
def test_reported_backups_restore_or_are_named(tmp_path: Path, monkeypatch, seed: int) -> None:
    rng, place = random.Random(seed), tmp_path / "place"
    monkeypatch.setattr(changes, "RUNS_MAX", rng.choice([3, 32]))
    monkeypatch.setattr(changes, "RANGE_ROWS_MAX", rng.choice([4, 2048]))
    real_ns, clock = time.time_ns, {"ahead_ns": 0}
    monkeypatch.setattr(create, "time", SimpleNamespace(time_ns=lambda: real_ns() + clock["ahead_ns"]))
    wrong_clock = SimpleNamespace(time_ms=lambda: create.time.time_ns() // 1_000_000)
    monkeypatch.setattr(upload, "Ports", lambda: Ports(wrong_clock))
    data, moments, flipped, written, given_up = {}, {}, set(), {}, set()

    def process(depth):
        dies_at, pauses_at = rng.choice([-1, -1, rng.randrange(20)]), rng.randrange(14) if depth < 2 else -1
        return Process(place, dies_at=dies_at, pauses_at=pauses_at, meanwhile=lambda: act(depth + 1), written=written)

    def write():
        for _ in range(rng.randrange(1, 9)):
            key = b"%02d" % rng.randrange(40)
            if rng.random() < 0.1:
                db.delete_range(key, key + b"9")
                data.pop(key, None)
            else:
                data[key] = rng.randbytes(rng.choice([10, 3000]))
                db.put(key, data[key])
        rng.choice([db.flush, db.flush, db.compact, db.sync, db.sync])()

    def act(depth):
        write()
        states[db.sequence] = dict(data)
        try:
            if rng.random() < 0.65:
                backup = create_from_database(db, storage := process(depth)).backup
                moments[backup.id] = backup
                assert not storage.deletes
            else:
                damaged = list(read_catalog(FolderStorage(str(place))).damaged)
                given_up.update(damaged)
                prune(process(depth), keep_last=rng.randrange(1, 4), remove=damaged)
        except Killed, PreconditionFailed, nokv.NotFound, Corruption, FileNotFoundError:
            pass  # nothing was reported; the checks below show that nothing was lost either

    with nokv.open(tmp_path / "db", value_file_threshold=1000) as db:
        states, checked = {}, 0
        data.update({b"stable %d" % n: rng.randbytes(1000) for n in range(rng.choice([1, 100]))})
        db.put_many(data)
        states[db.sequence] = dict(data)
        create_from_database(db, Process(place, written=written))
        for _ in range(25):
            if rng.random() < 0.3:
                clock["ahead_ns"] = rng.choice([-400, 0, 30]) * 86400 * 10**9
            if rng.random() < 0.1:
                place = place.rename(f"{place}-moved")
            act(0)
            if seed % 2 and rng.random() < 0.4:
                check_mirror(rng, tmp_path / "mirror", written, moments, states)
            if not seed % 2 and rng.random() < 0.2:
                path = rng.choice([p for p in sorted(place.glob("*/*")) if p.stat().st_size and p.name != "STARTED"])
                if str(path.relative_to(place)) not in flipped:
                    content = bytearray(path.read_bytes())
                    content[rng.randrange(len(content))] ^= 1 << rng.randrange(8)
                    path.write_bytes(content)
                    flipped.add(str(path.relative_to(place)))
            try:
                found = verify(place)
            except nokv.NotFound:  # a shared file was damaged, and a prune was told to remove all that needed it
                newest = max(backup.sequence for backup in moments.values())  # overlapping backups may share it
                assert flipped and any(backup.sequence == newest for backup in map(moments.get, given_up) if backup)
                continue
            newest = max((backup.sequence for backup in moments.values()), default=0)
            if not flipped and not found.damaged and rng.random() < 0.3:
                assert restore(place, tmp_path / "newest").sequence >= newest
                shutil.rmtree(tmp_path / "newest")
            for backup in moments.values():
                if backup.id not in found.whole and backup.id not in found.damaged:
                    others = read_catalog(FolderStorage(str(place))).backups
                    assert flipped or backup.sequence < newest or others[-1].sequence >= newest, "the newest is gone"
                elif flipped & {f"{backup.id}/BACKUP.json", *(file.path for file in backup.files)}:
                    assert backup.id in found.damaged
                else:
                    assert backup.id in found.whole
                    if rng.random() < 0.4:
                        assert restored(place, backup.id) == states[backup.sequence]
                        checked += 1
    assert checked

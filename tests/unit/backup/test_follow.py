"""A follower of a directory: every time gives exact data or a named gap."""

import contextlib
import errno
import json
import os
import random
import re
import shutil
import threading
import time

import pytest

import nokv
from nokv.backup import follow, recording, resuming, tail
from nokv.backup.background import Ports
from nokv.backup.catalog import freshness, read_catalog
from nokv.backup.chain import HEARTBEAT_S, SILENCE_S_MAX, Ending, read_chain
from nokv.backup.create import create_from_database
from nokv.backup.prune import expire, prune
from nokv.backup.restore import restore, verify
from nokv.backup.storage import FolderStorage
from nokv.backup.times import format_time, parse_timestamp
from nokv.cluster.timestamps import physical_ms
from nokv.engine.directory.mode import CLUSTER, ModeRecord, write_mode
from nokv.env.clock import SystemClock
from nokv.env.files import OsFiles
from nokv.errors import Corruption, ModeError, NotFound, NotSupported, Unavailable
from tests.e2e.helpers.commands import call, ok
from tests.support.following import content, following, hurry, restored, restored_directory, spans
from tests.support.waiting import until
from tests.unit.backup.buckets import Bucket, damage_in_each_way

YEAR_2100_MS = 4_102_444_800_000


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    hurry(monkeypatch)


@pytest.fixture
def data(tmp_path):
    with nokv.open(tmp_path / "data") as db:
        db.put(b"first", b"1")
    return tmp_path / "data"


@pytest.fixture
def place(tmp_path):
    return tmp_path / "place"


class Gate:
    """Holds the follower's reader between two reads, as a stopped or starved process would be."""

    def __init__(self, monkeypatch):
        self.lock, read = threading.Lock(), tail.DirectoryTail.read

        def locked_read(own):
            with self.lock:
                return read(own)

        monkeypatch.setattr(tail.DirectoryTail, "read", locked_read)


class SteppedClock(SystemClock):
    def __init__(self, wall_ms=0):
        self.wall_ms, self.paused_ms = wall_ms, 0

    def monotonic_ns(self):
        return super().monotonic_ns() + self.paused_ms * 10**6

    def time_ms(self):
        return super().time_ms() + self.wall_ms + self.paused_ms


def write_something(rng, db):
    name, key = rng.choice(list(db.families())), b"%02d" % rng.randrange(30)
    family, choice = db.family(name), rng.random()
    if choice < 0.3:
        family.put(key, rng.randbytes(rng.choice([0, 10, 5000])))
    elif choice < 0.4:
        family.delete(key)
    elif choice < 0.5:
        family.delete_range(*rng.choice([(key, key + b"9"), (key, None), (None, key)]))
    elif choice < 0.8:
        with db.write_batch() as batch:
            for other in db.families():
                # The early time has passed, and must still hide the older value.
                batch.put(key, rng.randbytes(5), other, expires_at_ms=rng.choice([1, YEAR_2100_MS + rng.randrange(99)]))
    elif choice < 0.88:
        db.family(f"family {rng.randrange(4)}", create=True).put(key, b"new")
    elif choice < 0.94 and name != "plain":
        db.drop_family(name)
    else:
        db.flush()


def assert_gap(place, at, why):
    """Check that a time is refused for this reason, and that the times in the hint work."""
    with pytest.raises(NotFound, match=f"in a gap of the backups, because {why}") as refusal:
        restored(place, at)
    return [restored(place, parse_timestamp(text)) for text in re.findall(r"--at (\S+)", refusal.value.hint)]


def now():
    """Return a time after all earlier calls, and before all later ones."""
    first = time.time_ns() // 10**6
    until(lambda: time.time_ns() // 10**6 > first + 4)
    return parse_timestamp(str(first + 2))


@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(seed, marks=pytest.mark.long(ci=seed < 5)) for seed in range(2, 30))]
)
def test_each_moment_is_restored(data, place, monkeypatch, seed):
    rng, moments = random.Random(seed), {}
    monkeypatch.setattr(tail, "READ_BYTES", rng.choice([1, 4 << 20]))
    monkeypatch.setattr(recording, "OBJECT_BYTES", rng.choice([1, 4 << 20]))
    monkeypatch.setattr(follow, "CHAIN_OBJECTS_MAX", rng.choice([8, 10_000]))
    with following(data, place) as running:
        for _ in range(4):
            with nokv.open(data, shared=seed % 3 == 0, wal_segment_bytes=rng.choice([1 << 16, 1 << 20])) as db:
                for _ in range(4):
                    for _ in range(rng.randrange(1, 12)):
                        write_something(rng, db)
                    moments[running.moment()] = last = content(db)
    # A segment may come and go between two polls of a starved follower. Only then may a moment be in a gap.
    missed = [span.until for span in spans(place)[:-1]]
    assert len(missed) <= sum("discarded changes" in line for line in running.lines), running.lines
    for at, expected in moments.items():
        assert restored(place, at) == expected, f"seed {seed}"
    assert restored(place) == last and not verify(place).damaged


def free_segments(db, last):
    """Let the writer remove the segments up to this one. A running sync can delay that until another flush."""

    def is_removed():
        db.put(b"flushed", b"1")
        db.flush()
        return not os.path.exists(f"{db.path}/wal/{last:010d}.wal")

    until(is_removed, limit_s=10)


def test_segments_are_read_after_their_removal(data, place, monkeypatch):
    gate = Gate(monkeypatch)
    with following(data, place) as running:
        for number in range(6):
            # A sync in the background could call for a second flush, which would also free a segment that is unseen.
            with nokv.open(data, wal_segment_bytes=1 << 16, durability="sync") as db:
                running.catch_up()
                with gate.lock:
                    current = db.stats()["wal"]["active_segment"]
                    db.put(b"small %d" % number, b"1")
                    db.put(b"large %d" % number, bytes(300_000))
                    free_segments(db, current)
                running.catch_up()
                expected = content(db)
    assert running.follower.bases == 1, running.lines
    assert restored(place) == expected


def test_an_unsynced_segment_is_followed_into_its_copy(data, place, tmp_path):
    with nokv.open(data) as db:
        db.put(b"unsynced", b"1")
        shutil.copytree(data, killed := tmp_path / "killed")
    with following(killed, place) as running:
        (segment,) = (killed / "wal").glob("*.wal")
        inode = segment.stat().st_ino
        with nokv.open(killed, durability="sync") as db:
            db.put(b"later", b"2")
            assert segment.stat().st_ino != inode
            expected = content(db)
    assert running.follower.bases == 1 and restored(place) == expected


def test_segments_that_were_never_seen_leave_a_gap(data, place, monkeypatch):
    gate = Gate(monkeypatch)
    with following(data, place) as running, nokv.open(data, wal_segment_bytes=1 << 16) as db:
        before, _ = content(db), running.moment()
        with gate.lock:
            for number in range(20):
                db.put(b"%d" % number, bytes(60_000))
            lost = now()
            free_segments(db, db.stats()["wal"]["active_segment"] - 1)
        running.moment()
        assert assert_gap(place, lost, "the source discarded changes") == [before, content(db)]


def test_an_ingest_begins_a_new_base(data, place, tmp_path):
    with nokv.open(tmp_path / "other") as other:
        other.put(b"ingested", b"1")
        tables = [tmp_path / "tables" / file.name for file in other.export_sst(tmp_path / "tables")]
    with following(data, place) as running, nokv.open(data) as db:
        earlier, before = running.moment(), content(db)
        db.ingest_sst(tables)
        later, after = running.moment(), content(db)
        db.put(b"last", b"1")
    assert (restored(place, earlier), restored(place, later)) == (before, after)
    assert [span.why for span in spans(place)] == ["tables were ingested", "the follower was stopped"]


@pytest.mark.sample(1)
@pytest.mark.parametrize("is_followed_by_a_logged_write", [False, True])
def test_unlogged_writes_need_a_base_after_their_flush(data, place, is_followed_by_a_logged_write):
    with following(data, place) as running, nokv.open(data) as db:
        db.put(b"logged", b"1")
        before, _ = content(db), running.moment()
        batch = nokv.WriteBatch()
        batch.put(b"unlogged", b"1")
        db.write(batch, log=False)
        unknown = running.moment()  # the follower cannot know of the write yet, and takes this time back later
        if is_followed_by_a_logged_write:
            db.put(b"after", b"1")
            assert "flush()" in running.said("and no flush since")[0]
            assert running.follower.bases == 1
        db.flush()
        running.moment()
        after = content(db)
    assert assert_gap(place, unknown, "some writes were not logged") == [before, after]
    assert restored(place) == after


def test_a_bulk_write_is_a_gap_and_a_new_base(data, place):
    with following(data, place) as running, nokv.open(data) as db:
        db.put(b"logged", b"1")
        before, during = content(db), []
        running.moment()

        def pairs():
            yield b"large", bytes(1 << 20)
            during.append(running.moment())
            yield b"small", b"1"

        db.put_many(pairs(), atomic=False, bulk=True)
        running.moment()
        after = content(db)
    assert assert_gap(place, during[0], "some writes were not logged") == [before, after]
    assert restored(place) == after


@pytest.mark.sample(1)
@pytest.mark.parametrize("how", ["power cut", "older copy", "other directory"])
def test_a_source_that_uses_its_sequences_again(data, place, tmp_path, monkeypatch, how):
    gate = Gate(monkeypatch)
    shutil.copytree(data, tmp_path / "older")
    with following(data, place) as running:
        with nokv.open(data) as db:
            db.put(b"lost", b"1")
            earlier, before = running.moment(), content(db)
        with gate.lock:
            if how == "other directory":
                shutil.rmtree(data)
                shutil.copytree(tmp_path / "older", data)
            for file in (data / "wal").iterdir() if how != "other directory" else ():
                if how == "older copy":
                    file.unlink()
                with open(file, "r+b" if how == "power cut" else "wb") as stream:  # a power cut keeps the inode
                    stream.write((tmp_path / "older" / "wal" / file.name).read_bytes())
            with nokv.open(data) as db:
                db.put(b"same", b"1")  # it has the sequence and the size of the lost write
                db.put(b"next", b"1")
                after, unknown = content(db), now()
        running.moment()
    assert restored(place, earlier) == before and restored(place) == after
    assert assert_gap(place, unknown, "the source was replaced") == [before, after]


def test_a_promotion_ends_the_follower(data, place):
    with pytest.raises(ModeError) as refusal, following(data, place) as running:
        running.moment()
        ok("migrate", "init", "--db", data)
        until(running.result.done)
    assert "--db HOST:PORT" in refusal.value.hint
    assert [span.why for span in spans(place)] == ["the directory was promoted"]
    assert restored(place) == {"plain": [(b"first", b"1", None)]}


def test_sources_that_cannot_be_followed(data, place, tmp_path):
    write_mode(str(data), ModeRecord(CLUSTER, role="etcd"), OsFiles())
    with pytest.raises(NotSupported, match="nokv etcd"), following(data, place, wait=False) as running:
        until(running.result.done)
    assert call("backup", "follow", place, "--db", tmp_path / "missing").returncode == 3
    assert call("backup", "follow", place, "--db", data, "--keep", "7").returncode == 2
    assert not place.exists()


def test_a_follower_waits_for_the_program_to_create_its_database(tmp_path, place):
    (tmp_path / "volume").mkdir()
    with following(tmp_path / "volume", place, wait=False) as running:
        running.said("no database yet")
        with nokv.open(tmp_path / "volume") as db:
            db.put(b"a", b"1")
        running.catch_up()
    assert restored(place) == {"plain": [(b"a", b"1", None)]}


def test_two_followers_and_a_nightly_backup(data, place):
    moments = {}
    with nokv.open(data) as db, following(data, place) as first:
        with following(data, place) as second:
            db.put(b"both", b"1")
            first.catch_up()
            moments[second.moment()] = content(db)
        create_from_database(db, place)
        db.put(b"only the first", b"1")
        moments[first.moment()] = last = content(db)
        first.follower.stop()
    assert len(spans(place)) == 1 and {at: restored(place, at) for at in moments} == moments
    prune(place, keep_last=1)
    assert restored(place) == last


def test_a_clock_that_is_set_back(data, place):
    with following(data, place, ports=Ports(clock := SteppedClock())) as running, nokv.open(data) as db:
        db.put(b"clock", b"right")
        earlier, before = running.moment(), content(db)
        clock.wall_ms = -3600_000
        running.said("the clock was set back")
        db.put(b"clock", b"an hour behind")
        running.catch_up()
        after = content(db)
    assert restored(place) == after and restored(place, earlier) == before
    assert assert_gap(place, parse_timestamp("30m ago"), "the follower was stopped")[0] == after


def test_a_clock_that_is_behind_at_the_start_claims_no_time_that_it_skips(data, place):
    with following(data, place) as running, nokv.open(data) as db:
        earlier, before = running.moment(), content(db)
        db.delete(b"first")
    with following(data, place, ports=Ports(clock := SteppedClock(-7200_000))) as running:
        clock.wall_ms = 0
        running.said("the clock has jumped ahead")
    assert restored(place, earlier) == before
    assert_gap(place, parse_timestamp("1h ago"), "the clock has jumped ahead")


def test_a_time_that_the_clock_has_shown_twice_is_refused(data, place):
    with following(data, place, ports=Ports(clock := SteppedClock())) as running, nokv.open(data) as db:
        before, clock.paused_ms = content(db), 60_000
        running.moment()
    with nokv.open(data) as db:
        db.delete(b"first")
    with following(data, place) as running:
        twice = running.moment()
    with pytest.raises(nokv.PreconditionFailed, match="twice") as refusal:
        restored(place, twice)
    ids = re.findall(r"--backup (\S+)", refusal.value.hint)
    assert [restored(place, twice, backup_id=one) for one in ids] == [before, {"plain": []}]


def test_writes_whose_time_is_unknown_leave_a_gap_without_a_new_base(data, place, monkeypatch):
    gate = Gate(monkeypatch)
    with following(data, place, ports=Ports(clock := SteppedClock())) as running, nokv.open(data) as db:
        before, _ = content(db), running.moment()
        with gate.lock:
            db.put(b"some time", b"1")
            unknown, clock.paused_ms = now(), 3600_000
        running.said("a gap begins, because the follower was too far behind")
        running.catch_up()
        assert assert_gap(place, unknown, "the follower was too far behind") == [before, content(db)]
    assert running.follower.bases == 1


@pytest.fixture
def new_bases(monkeypatch):
    """Make each follower begin with a base, as one does after a long pause."""
    monkeypatch.setattr(resuming, "PAUSE_S_MAX", -1)


@pytest.mark.sample(1)
@pytest.mark.parametrize("ending", ["stopped", "killed"])
def test_a_follower_that_restarts_goes_on_with_its_chain(data, place, tmp_path, monkeypatch, ending):
    moments = {}
    with nokv.open(data) as db:
        for number in range(3):
            with following(data, place) as running:
                db.family(f"family {number}", create=True).put(b"key", b"followed")
                moments[running.moment()] = content(db)
                db.put(b"key", b"%d" % number)
                running.catch_up()
                if ending == "killed":
                    shutil.copytree(place, tmp_path / "left")
            if ending == "killed":
                shutil.rmtree(place)
                (tmp_path / "left").rename(place)
                monkeypatch.setattr(resuming, "has_exited", lambda *_: True)
            if number == 0:
                moments[now()] = content(db)  # An idle time is no gap.
            elif number == 1:
                db.put(b"key", b"while no follower runs")
                unknown = now()
        assert len(read_catalog(FolderStorage(str(place))).backups) == 1 and not verify(place).damaged
        assert {at: restored(place, at) for at in moments} == moments and restored(place) == content(db)
    assert_gap(place, unknown, "the follower was too far behind or not running")
    assert prune(place, remove=verify(place).whole).removed and not list(place.glob("changes/*/*"))


@pytest.mark.parametrize("writes_again", [False, True])
def test_a_resumed_chain_has_the_writes_in_earlier_segments_of_the_log(data, place, writes_again):
    with following(data, place) as running:
        running.moment()
    with nokv.open(data) as db:
        db.put(b"missed", b"while no follower runs")
        db._wal.shrink()  # This begins a new segment, as an open or a full segment may.
        if writes_again:
            db.put(b"later", b"in the newest segment")
        with following(data, place) as running:
            at = running.moment()
        assert restored(place, at) == restored(place) == content(db)
    assert len(read_catalog(FolderStorage(str(place))).backups) == 1


@pytest.mark.sample(1)
@pytest.mark.parametrize("why", ["flushed", "other writes", "runs", "claimed", "other period"])
def test_a_chain_is_not_resumed_in_doubt(data, place, tmp_path, monkeypatch, why):
    shutil.copytree(data, tmp_path / "older")
    with contextlib.ExitStack() as stack:
        first = stack.enter_context(following(data, place))
        with nokv.open(data) as db:
            db.put(b"key", b"1")
        first.catch_up()
        if why != "runs":
            stack.close()
        if why == "other writes":
            shutil.rmtree(data)
            (tmp_path / "older").rename(data)
        if why == "claimed":  # Another follower claims the chain at the same moment.
            claim = resuming.claim
            monkeypatch.setattr(recording, "claim", lambda *args, **kw: claim(*args, **kw) and claim(*args, **kw))
        with nokv.open(data) as db:
            db.put_many({b"key": b"2", b"more": b"2"})
            if why == "flushed":
                db.flush()
            with following(data, place, keep_s=3600 if why == "other period" else 0):
                _, second = read_catalog(FolderStorage(str(place))).backups
            assert restored(place, history=second.history_id) == content(db) and not verify(place).damaged


@pytest.mark.usefixtures("new_bases")
def test_the_time_without_a_follower_is_reported(data, place):
    for _ in range(2):
        with following(data, place) as running:
            running.moment()
        now()
    assert "cannot be restored" in running.lines[0]


@pytest.mark.parametrize("is_disk_full", [False, True])
def test_a_follower_that_is_behind_gives_up_its_backlog(data, place, monkeypatch, is_disk_full):
    """It does so if the program needs the space, or if a new base costs less."""
    monkeypatch.setattr(recording, "OUTBOX_BYTES_MAX", 1)
    monkeypatch.setattr(tail, "READ_BYTES", 1)
    gate, bucket = Gate(monkeypatch), Bucket(place)
    with following(data, bucket) as running, nokv.open(data, wal_segment_bytes=1 << 16) as db:
        first = running.follower._recordings[0]
        with gate.lock:
            bucket.is_down = True
            db.put_many({b"%d" % number: bytes(1000) for number in range(9)})
        until(lambda: first._is_full)
        current = db.stats()["wal"]["active_segment"]
        db.put(b"large", bytes(300_000))
        free_segments(db, current)
        until(lambda: first.held_bytes)
        if is_disk_full:
            monkeypatch.setattr(tail, "disk_space", lambda *_: (1000, 1 << 30))
            running.said("the disk is getting full")
        else:
            monkeypatch.setattr(recording, "BEHIND_S", 0.0)
            monkeypatch.setattr(follow, "BACKLOG_BYTES_MIN", 0)
            stuck, write = f"changes/{first.base.id}/", bucket.write

            def write_all_but_the_old_chain(path, data, *, private):
                if path.startswith(stuck) and first.is_reading:
                    raise Unavailable("the link is slow")
                write(path, data, private=private)

            monkeypatch.setattr(bucket, "write", write_all_but_the_old_chain)
            bucket.is_down = False
            running.said("too far behind to catch up")
            monkeypatch.setattr(recording, "BEHIND_S", 600.0)
        until(lambda: not first._tail._log._held)
        bucket.is_down = False
        running.catch_up()
        assert restored(place) == content(db)


def test_a_base_gives_up_removed_tables_when_the_disk_is_full(data, monkeypatch):
    monkeypatch.setattr(tail, "disk_space", lambda *_: (1, 1 << 30))
    with nokv.open(data) as db:
        db.flush()
        with contextlib.closing(tail.DirectoryTail(str(data), SystemClock())) as source:
            source.begin()
            source.check_base()
            db.put(b"first", b"2")
            db.compact()
            with pytest.raises(nokv.Busy, match="no room to keep a snapshot"):
                source.check_base()


def test_failed_bases_are_removed_and_lists_are_read_once(data, place, monkeypatch):
    class Watched(Bucket):
        refused, lists = 0, []

        def read(self, path):
            self.lists += [path] if path.endswith("BACKUP.json") else []
            return super().read(path)

        def etag(self, path):
            return "as a bucket has"

        def write(self, path, data, *, private):
            if path.endswith(".digests") and running and self.refused < 3:
                self.refused += 1
                raise nokv.Corruption("the base fails late")
            super().write(path, data, private=private)

    running, bucket = None, Watched(place)
    with nokv.open(data) as db:
        old = create_from_database(db, bucket).backup.id
        bucket.lists.clear()
        with following(data, bucket, keep_s=3600) as running:
            monkeypatch.setattr(follow, "CHAIN_BYTES_MIN", 1)
            db.put(b"new", b"1")
            until(lambda: running.follower.bases == 2)
    catalog = read_catalog(FolderStorage(str(place)))
    assert bucket.refused == 3 and not catalog.unfinished and len(list(place.glob("changes/*"))) == 2
    assert bucket.lists.count(f"{old}/BACKUP.json") == 1


@pytest.mark.long(ci=True)
def test_an_outage_of_the_bucket_is_reported_and_bounded(data, place, monkeypatch):
    monkeypatch.setattr(follow, "STALL_S", 0.05)
    monkeypatch.setattr(follow, "REMIND_S", 0.2)  # The first report may come before the first error.
    monkeypatch.setattr(recording, "OBJECT_BYTES", 20_000)
    monkeypatch.setattr(recording, "OUTBOX_BYTES_MAX", 100_000)
    monkeypatch.setattr(tail, "READ_BYTES", 10_000)
    bucket, rng = Bucket(place), random.Random(1)
    with following(data, bucket) as running, nokv.open(data) as db:
        bucket.is_down = True
        db.put_many({b"%d" % number: rng.randbytes(1000) for number in range(5)})
        running.said("behind: the bucket is down")
        for number in range(200):
            db.put(b"%d" % number, rng.randbytes(10_000))
        (active,) = running.follower._recordings
        until(lambda: active._is_full)
        refused = len(bucket.requests)
        until(lambda: len(bucket.requests) > refused + 5)
        assert sum(len(one.data) for one in active._outbox) + active.chain.pending_bytes < 150_000
        running.lines.clear()
        bucket.is_down = False
        running.said("caught up")
        running.catch_up()
        assert restored(place) == content(db) and running.follower.bases == 1


def test_a_bucket_that_refuses_overwrites_and_loses_answers(data, place):
    class WriteOnce(Bucket):
        def write(self, path, data, *, private):
            exists = (place / path).exists()
            if not exists:
                super().write(path, data, private=private)
            if exists or not path.startswith("changes/") or "/00000001-" in path:
                raise nokv.NotAllowed("the object exists")  # as after a repeat within the client
            raise Unavailable("the answer was lost")

    with following(data, WriteOnce(place)) as running, nokv.open(data) as db:
        db.put(b"a", b"1")
        running.catch_up()
        assert restored(place) == content(db)


def test_a_stop_during_an_outage_says_what_is_missing(data, place, monkeypatch):
    monkeypatch.setattr(follow, "STOP_S", 0.05)
    bucket = Bucket(place)
    with pytest.raises(Unavailable, match="may not be in the backup"), following(data, bucket), nokv.open(data) as db:
        bucket.is_down = True
        db.put(b"a", b"1")


def test_a_stop_makes_one_more_base_if_the_last_writes_need_it(data, place, monkeypatch):
    monkeypatch.setattr(follow.Follower, "_needs_base", lambda self, _newest: not self.bases and not self._recordings)
    with following(data, place), nokv.open(data) as db:
        batch = nokv.WriteBatch()
        batch.put(b"unlogged", b"1")
        db.write(batch, log=False)
        db.flush()
        expected = content(db)
    assert restored(place) == expected


def test_a_disk_that_is_away_for_a_moment_loses_no_object(data, place):
    with following(data, place) as running, nokv.open(data) as db:
        place.rename(away := place.with_name("away"))
        place.mkdir()
        db.put(b"a", b"1")
        until(lambda: running.follower._recordings[0].problems)
        away.replace(place)
        running.catch_up()
        assert restored(place) == content(db)


def test_an_idle_follower_sends_two_requests_for_each_heartbeat(data, place, monkeypatch):
    bucket = Bucket(place)
    with following(data, bucket, keep_s=3600) as running:
        running.moment()  # by now, the prune after the base has begun
        until(lambda: running.follower._pruning is None)
        bucket.requests.clear()
        for _ in range(10):
            idle = running.moment()
        assert not bucket.requests
        monkeypatch.setattr(recording, "HEARTBEAT_S", 0.02)
        monkeypatch.setattr(recording, "CHECK_S", 0.0)
        until(lambda: len(bucket.requests) >= 8)
        assert bucket.requests[:8] == ["list", "write"] * 4
        assert restored(place, idle) == {"plain": [(b"first", b"1", None)]}
    assert 2 * 3600 / HEARTBEAT_S <= 12 and HEARTBEAT_S < SILENCE_S_MAX


@pytest.mark.long(ci=True)
def test_a_removed_base_is_replaced_and_an_emptied_repository_is_reported(data, place, monkeypatch):
    monkeypatch.setattr(recording, "CHECK_S", 0.0)
    with following(data, place) as running, nokv.open(data) as db:
        (base,) = read_catalog(FolderStorage(str(place))).backups
        create_from_database(db, place)
        prune(place, remove=[base.id])
        db.put(b"a", b"1")
        running.catch_up()
        assert restored(place) == content(db) and not (place / "changes" / base.id).exists()
        place.rename(unmounted := place.with_name("unmounted"))
        db.put(b"b", b"1")
        running.said("is it mounted?")
        assert not place.exists()
        unmounted.rename(place)
        running.catch_up()
        assert restored(place) == content(db)


# -- damage -----------------------------------------------------------------------------------------------------------


@pytest.mark.long(ci=True)
def test_a_damaged_object_fails_verify_and_restore(data, place):
    with following(data, place) as running, nokv.open(data) as db:
        for number in range(2):
            db.put(b"count", b"%d" % number)
            running.catch_up()
    files = sorted(place.glob("changes/*/0*"))
    assert len(files) >= 4
    for what in damage_in_each_way(files):
        assert verify(place).damaged, what
        with pytest.raises(Corruption) as refusal:
            restored(place)
    backup_id, at = re.match(r"--backup (\S+) --at (\S+)", refusal.value.hint).groups()
    (marker,) = place.glob("*/FOLLOWED-0")
    marker.unlink()
    assert verify(place).damaged
    with pytest.raises(Corruption, match="marker is missing"):
        restored(place)
    marker.touch()
    files[-1].unlink()
    assert spans(place)[-1].why == "an object of changes is missing"
    assert (b"count", b"1", None) in restored(place, parse_timestamp(at), backup_id=backup_id)["plain"]
    shutil.rmtree(place / "changes")
    assert call("backup", "verify", place).returncode == 6
    assert restored(place, backup_id=backup_id) == {"plain": [(b"first", b"1", None)]}


@pytest.mark.parametrize("can_rename", [True, False])
def test_a_killed_write_leaves_no_object(place, monkeypatch, can_rename):
    def refuse(*_):
        raise OSError(errno.ENOSYS if not can_rename else errno.EIO, "refused")

    storage = FolderStorage(str(place))
    (place / "base").mkdir(parents=True)
    with monkeypatch.context() as patch:
        patch.setattr(os, "rename", refuse)
        if can_rename:
            with pytest.raises(OSError, match="refused"):
                storage.write("changes/base/object", b"data", private=True)
            assert not (place / "changes/base/object").exists()
            patch.undo()
        storage.write("changes/base/object", b"data", private=True)
    assert [(stored.path, stored.size) for stored in storage.list("changes/base")] == [("changes/base/object", 4)]


# -- pruning ----------------------------------------------------------------------------------------------------------
@pytest.mark.sample(1)
@pytest.mark.parametrize("days_ahead", [6, 30])
@pytest.mark.usefixtures("new_bases")
def test_starts_with_a_clock_that_is_ahead_prune_nothing(data, place, days_ahead):
    for minutes in (-2 * 1440, -1440, 0, days_ahead * 1440, days_ahead * 1440):
        with following(data, place, keep_s=7 * 86400, ports=Ports(SteppedClock(minutes * 60_000))):
            pass
    assert not prune(place, keep_last=1).removed and len(list(place.glob("changes/*"))) == 5


def test_the_follower_of_another_history_counts_as_running_while_its_files_are_new(data, place, tmp_path):
    """Its clock is a day behind. The copy of the repository is what it leaves if it is killed."""
    with following(data, tmp_path / "live", source="shop", ports=Ports(SteppedClock(-86_400_000))) as running:
        running.moment()
        shutil.copytree(tmp_path / "live", place)
    restore(place, tmp_path / "restored")
    with nokv.open(tmp_path / "restored") as db:
        db.put(b"later", b"1")
        create_from_database(db, place, source="shop")
    assert not prune(place, keep_last=1).removed

    long_ago_s = time.time() - 2 * SILENCE_S_MAX
    for path in place.rglob("*"):
        os.utime(path, (long_ago_s, long_ago_s))
    assert len(prune(place, keep_last=1).removed) == 1


@pytest.mark.usefixtures("new_bases")
def test_the_period_is_kept_with_the_state_before_it(data, place, monkeypatch):
    monkeypatch.setattr(
        "nokv.backup.prune.GAP_MS_MIN", YEAR_2100_MS
    )  # The times below stand for times that have passed.
    storage, moments = FolderStorage(str(place)), {}
    with nokv.open(data) as db:
        nightly = create_from_database(db, place, source="shop").backup
        for number in range(4):
            with following(data, place, keep_s=3600, source="shop") as running:
                db.put(b"count", b"%d" % number)
                moments[running.moment()] = content(db)
    times = list(moments)
    assert prune(place, keep_last=1, keep_daily=1).removed == [nightly.id]
    pruned = expire(storage, "shop", physical_ms(times[2]) + 3600_000)
    assert len(pruned.removed) == 2 and len(list(place.glob("changes/*"))) == 2
    assert [restored(place, at) for at in times[2:]] == [moments[at] for at in times[2:]]
    assert_gap(place, times[1], "no earlier base is kept")
    assert len(expire(storage, "shop", YEAR_2100_MS).kept) == 1 and restored(place) == moments[times[3]]


@pytest.mark.usefixtures("new_bases")
def test_a_shorter_period_applies_only_when_the_other_follower_has_stopped(data, place, monkeypatch):
    monkeypatch.setattr("nokv.backup.prune.GAP_MS_MIN", YEAR_2100_MS)
    storage = FolderStorage(str(place))
    for _ in range(2):
        with following(data, place, keep_s=3600, source="shop"):
            pass
    with following(data, place, keep_s=3600, source="shop"):
        with following(data, place, keep_s=10, source="shop"):
            pass
        in_a_minute_ms = time.time_ns() // 10**6 + 60_000
        assert not expire(storage, "shop", in_a_minute_ms).removed
    assert len(expire(storage, "shop", in_a_minute_ms).removed) == 2  # the third chain has the newest data


@pytest.mark.long(ci=True)
def test_every_kept_second_restores_while_prunes_run(data, place, monkeypatch):
    monkeypatch.setattr(follow, "CHAIN_OBJECTS_MAX", 4)
    rng, moments, is_done, checked = random.Random(5), {}, threading.Event(), 0

    def prune_all_the_time():
        while not is_done.wait(0.02):
            prune(place, keep_last=1)

    with following(data, place, keep_s=2) as running, nokv.open(data) as db:
        pruner = threading.Thread(target=prune_all_the_time)
        pruner.start()
        try:
            ends_s = time.monotonic() + 6
            while time.monotonic() < ends_s or not checked:
                db.put(b"%d" % rng.randrange(9), rng.randbytes(9))
                moments[running.moment()] = content(db)
                db.put(b"later", rng.randbytes(9))
                running.catch_up()
                at = rng.choice(list(moments)[-8:])
                try:
                    assert restored(place, at) == moments[at]
                    checked += 1
                except NotFound, Corruption:
                    assert physical_ms(at) < time.time() * 1000 - 2000
        finally:
            is_done.set()
            pruner.join()
    assert len(list(place.glob("changes/*"))) < running.follower.bases and not verify(place).damaged


# -- the commands -----------------------------------------------------------------------------------------------------
def test_list_status_and_metrics_show_the_follower(data, place):
    with following(data, place, source="shop") as running, nokv.open(data) as db:
        db.put(b"a", b"1")
        running.catch_up()
        status = json.loads(ok("status", "--db", data, "--backups", place, "--json"))
        assert status["backup_followers"]["shop"]["state"] == "following"
        assert freshness(place).followers(time.time() + SILENCE_S_MAX + 5)["shop"]["state"] == "stalled"
    said = ok("status", "--db", data, "--backups", place)
    assert said.startswith("PROBLEM  the changes of shop are not being backed up: the follower was stopped")
    (span,) = json.loads(ok("backup", "list", place, "--json"))["spans"]
    assert "the follower was stopped" in ok("backup", "list", place)
    found = re.findall(r'^(nokv_\w+){source="shop"} (\S+)', ok("backup", "metrics", place), re.MULTILINE)
    assert [(name, round(float(value) * 1000)) for name, value in found] == [
        ("nokv_backup_newest_timestamp_seconds", pytest.approx(span["to_ms"], abs=1)),
        ("nokv_backup_followed_timestamp_seconds", pytest.approx(span["to_ms"], abs=1)),
    ]
    for edge, keys in (("from_ms", 1), ("to_ms", 2)):
        done = json.loads(
            ok("backup", "restore", place, "--workdir", data.with_name(edge), "--at", span[edge], "--json")
        )
        assert done["data_ms"] == span[edge] and f"{keys} key" in ok("digest", "--db", data.with_name(edge))
    assert call("backup", "restore", place, "--workdir", data.with_name("x"), "--at", span["to_ms"] + 2).returncode == 3


def test_backups_after_a_retired_follower_are_chosen_as_ever(data, place):
    with following(data, place):
        pass
    with nokv.open(data) as db:
        db.put(b"later", b"1")
        create_from_database(db, place)
        assert restored(place, parse_timestamp("2100-01-01")) == restored(place) == content(db)
    storage = FolderStorage(str(place))
    assert read_chain(storage, read_catalog(storage).backups[0]).ending is Ending.STOPPED


def test_an_older_backup_never_stands_in_silently_for_a_followed_time(data, place, tmp_path):
    with following(data, place):
        pass
    with nokv.open(data) as db:
        nightly = create_from_database(db, place).backup
        expected = content(db)
        db.put(b"not followed", b"1")
        wanted = now()
        said = call("backup", "restore", place, "--workdir", tmp_path / "new", "--at", wanted).stderr
        assert "no follower has stored" in said and format_time(nightly.data_ms) in said
        # Once a follower runs again, the time is in a gap, and that backup is the nearest state before it.
        with following(data, place):
            pass
        assert assert_gap(place, wanted, "the follower was stopped") == [expected, content(db)]


def test_a_time_after_the_last_change_of_an_idle_source(data, place):
    with following(data, place) as running, nokv.open(data) as db:
        db.put(b"last", b"1")
        running.catch_up()
        with pytest.raises(NotFound, match="is later than the last stored change") as refusal:
            restored(place, parse_timestamp("2100-01-01"))
        assert "for the newest state" in refusal.value.hint and restored(place) == content(db)


def test_a_restore_of_the_newest_state_names_writes_that_are_known_to_be_missing(data, place, tmp_path, monkeypatch):
    monkeypatch.setattr(follow, "STOP_S", 0.1)
    with nokv.open(data) as db:
        with pytest.raises(Unavailable), following(data, place) as running:
            batch = nokv.WriteBatch()
            batch.put(b"unlogged", b"1")
            db.write(batch, log=False)
            db.put(b"logged", b"1")
            running.said("waiting to make a base")
            until(lambda: spans(place)[-1].why == Ending.UNLOGGED.value)
        said = call("backup", "restore", place, "--workdir", tmp_path / "new").stderr
    assert "are missing, because some writes were not logged" in said


def opens_for_writing(data):
    try:
        nokv.open(data).close()
    except nokv.Locked:  # a background thread still refers to the handle that was dropped
        return False
    return True


def test_the_hint_cures_unlogged_writes_that_a_program_has_taken_with_it(data, place):
    db = nokv.open(data)
    batch = nokv.WriteBatch()
    batch.put(b"lost", b"1")
    db.write(batch, log=False)
    db.put(b"logged", b"1")
    del db  # as if the program were killed; a close would flush
    until(lambda: opens_for_writing(data))
    with following(data, place, wait=False) as running:
        (line,) = running.said("waiting to make a base")
        try:
            assert f"nokv compact --db {data}" in line
        finally:
            ok("compact", "--db", data)
        running.catch_up()
    assert [key for key, _, _ in restored(place)["plain"]] == [b"first", b"logged"]


def test_versions_from_before_a_restore_never_come_back(data, place):
    with following(data, place), nokv.open(data) as db:
        version = db.put(b"new", b"1", expect=0)
    with restored_directory(place) as path, nokv.open(path) as db:
        value, later = db.get_versioned(b"new")
        assert value == b"1" and later > version and list(db.families()) == ["plain"]


def test_restore_if_missing(data, place, tmp_path):
    def restores(workdir):
        return json.loads(ok("backup", "restore", place, "--workdir", workdir, "--if-missing", "--json"))["restored"]

    (volume := tmp_path / "volume").mkdir()
    assert call("backup", "restore", place, "--workdir", volume, "--if-missing").returncode == 3  # not mounted
    assert not restores(data)
    place.mkdir()
    assert not restores(volume) and not restores(tmp_path / "new") and not (tmp_path / "new").exists()
    ok("backup", "create", place, "--db", data)
    assert restores(volume) and not restores(volume)
    next(place.glob("*/*.sst")).unlink()
    assert call("backup", "restore", place, "--workdir", tmp_path / "new", "--if-missing").returncode == 6

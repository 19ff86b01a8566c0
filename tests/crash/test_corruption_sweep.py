"""Corrupts every file of a store: a bit flip in every byte, every truncation, zeroed sectors and swapped sectors.

The result must be the right data, or a `Corruption` that names the file. Files that are read before the version is
known may raise another typed error. Wrong data, a hang or a crash is never allowed. Only the end of the log, from its
last record on, may be lost silently, because that is indistinguishable from a write that a power loss cut short.
"""

import itertools
import random
import zlib
from collections.abc import Callable, Iterator

import pytest

import nokv
from nokv.engine.directory.mode import STANDALONE, ModeRecord, write_mode
from nokv.engine.manifest.log import read_manifest
from tests.counts import count
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.files import CrashFiles

SECTOR = 512
OPTIONS = {"wal_segment_bytes": 4096, "write_buffer_bytes": 1 << 20, "block_bytes": 512, "block_cache_bytes": 0}
State = dict[bytes, bytes]


def open_db(files: CrashFiles, *, read_only: bool = False) -> nokv.DB:
    return nokv.open(
        "db", files=files, executor=StepExecutor(inline=True), durability="process", read_only=read_only, **OPTIONS
    )


def make_store() -> tuple[CrashFiles, list[State]]:
    """Return a store of about 24 KiB, and its expected state after each write.

    The store has two tables (one of them compacted), a log of three segments, and MODE.json.
    """
    files = CrashFiles(seed=3)
    rng = random.Random(3)
    db = open_db(files)
    state: State = {}
    history: list[State] = []

    def put(key: bytes, value: bytes | None) -> None:
        if value is None:
            db.delete(key)
            state.pop(key, None)
        else:
            db.put(key, value)
            state[key] = value
        history.append(dict(state))

    def drop(start: bytes, end: bytes) -> None:
        db.delete_range(start, end)
        for key in [key for key in state if start <= key < end]:
            del state[key]
        history.append(dict(state))

    for n in range(40):
        put(b"deep%02d" % n, rng.randbytes(rng.choice([0, 20, 90])))
    db.compact()
    for n in range(30):
        put(b"flat%02d" % n, rng.randbytes(60))
        put(b"deep%02d" % n, None if n % 3 else b"new")
    drop(b"deep32", b"deep36")
    drop(b"deep20", b"deep34")
    db.flush()
    for n in range(130):
        put(b"tail%02d" % (n % 40), rng.randbytes(40))
        if n % 20 == 10:
            drop(b"tail%02d" % (n % 40 - 5), b"tail%02d" % (n % 40))
    db.sync()
    write_mode("db", ModeRecord(mode=STANDALONE), files)
    image = files.crash_clone("keep")  # as a power loss leaves it: the log is still needed
    return image, history


STORE, HISTORY = make_store()
FLUSHED = next(at for at, state in enumerate(HISTORY) if b"tail00" in state) - 1
"""The last state that is in the tables. No damage of the log may lead to an earlier one."""


def paths(directory: str = "db") -> Iterator[str]:
    for name in STORE.listdir(directory):
        path = f"{directory}/{name}"
        try:
            yield from paths(path)
        except NotADirectoryError:
            if STORE.size(path) and name != "LOCK":
                yield path


PATHS = sorted(paths())


def used(path: str) -> int:
    """Return the size of a file without its trailing zeros."""
    return len(STORE.read_file(path).rstrip(b"\0"))


def check(path: str, content: bytes, what: str) -> str:
    """Check a copy of the store in which `path` has this damaged content, and return the kind of outcome."""
    disk = STORE.crash_clone("keep")
    disk.rot(path, content)
    before = {p: disk.read_file(p) for p in PATHS}
    try:
        db = open_db(disk)
    except nokv.Corruption as error:
        assert error.path, f"{what}: which file? {error}"
        assert {p: disk.read_file(p) for p in PATHS} == before, f"{what}: a refused open changed a file"
        return "refused"
    except nokv.NotSupported, nokv.ModeError:
        assert path.endswith("MODE.json"), what
        return "refused"
    try:
        sound = path.endswith(".sst") and zlib.crc32(what.encode()) % 8 == 0 and reads_rightly(db, path, what)
        try:
            found = dict(db.scan())
        except nokv.Corruption as error:
            assert error.path == path, f"{what}: {error} names another file"
            reads_rightly(db, path, what)
            return "found out"
        if found != HISTORY[-1]:
            assert path.startswith("db/wal/"), f"{what}: wrong data"
            # If the non-zero data ends elsewhere, the last sectors look as if they had never been written.
            lost = -2 if len(content.rstrip(b"\0")) == used(path) else FLUSHED
            assert found in HISTORY[lost:], f"{what}: more than the last record is gone"
            return "shorter"
        sound = reads_rightly(db, path, what) and sound
        if path.endswith(".sst"):
            assert {error.path for error in db.verify().damaged} == {path}, f"{what}: not verified"
            if zlib.crc32(what.encode()) % 16 == 0:  # Damage must not spread into new tables.
                compact(db, path, what)
        return "right" if sound else "found out"
    finally:
        db.close()


def reads_rightly(db: nokv.DB, path: str, what: str) -> bool:
    """Check that each point read returns the right value or raises Corruption. Return True if none raised."""
    sound = True
    for key, value in HISTORY[-1].items():
        try:
            assert db.get(key) == value, f"{what}: wrong data"
        except nokv.Corruption as error:
            assert error.path == path, f"{what}: {error} names another file"
            sound = False
    try:
        assert db.get_many(list(HISTORY[-1])) == list(HISTORY[-1].values()), f"{what}: wrong data"
    except nokv.Corruption as error:
        assert error.path == path and not sound, f"{what}: {error}"
    return sound


def compact(db: nokv.DB, path: str, what: str) -> None:
    try:
        db.compact()
    except nokv.Corruption as error:
        assert error.path == path, f"{what}: {error} names another file"
    else:
        assert not db.verify().damaged and dict(db.scan()) == HISTORY[-1], f"{what}: wrong data after a compaction"


def bits(path: str, every: int, all_bits: bool) -> Iterator[tuple[bytes, str]]:
    content = STORE.read_file(path)
    for offset in range(0, used(path), 1):
        for bit in range(8):
            if not all_bits and (offset % every or bit != offset // every % 8):
                continue
            damaged = bytearray(content)
            damaged[offset] ^= 1 << bit
            yield bytes(damaged), f"{path}: bit {bit} of byte {offset}"


def lengths(path: str, every: int) -> Iterator[tuple[bytes, str]]:
    content = STORE.read_file(path)
    for size in range(0, used(path), every):
        yield content[:size], f"{path}: cut to {size} bytes"


def sectors(path: str) -> Iterator[tuple[bytes, str]]:
    content = STORE.read_file(path)
    places = range(0, used(path), SECTOR)
    for place in places:
        yield content[:place] + bytes(SECTOR) + content[place + SECTOR :], f"{path}: zeros at {place}"
    for one, other in itertools.pairwise(places):
        a, b = content[one : one + SECTOR], content[other : other + SECTOR]
        yield content[:one] + b + a + content[other + SECTOR :], f"{path}: sectors at {one} and {other} swapped"


def sweep(cases: Callable[[str], Iterator[tuple[bytes, str]]]) -> None:
    outcomes: dict[str, int] = {}
    for path in PATHS:
        original = STORE.read_file(path)
        for content, what in cases(path):
            if content == original:
                continue
            try:
                outcome = check(path, content, what)
            except nokv.NoKVError as error:
                raise AssertionError(f"{what}: {error!r}") from error
            outcomes[outcome] = outcomes.get(outcome, 0) + 1
    assert outcomes.get("refused", 0) > 0
    print(outcomes)


def test_the_store_is_what_the_sweep_needs() -> None:
    names = {path.rsplit("/", 1)[-1].rsplit(".", 1)[-1].split("-")[0] for path in PATHS}
    assert names >= {"wal", "sst", "MANIFEST", "CURRENT", "json"}
    assert 12_000 < sum(used(path) for path in PATHS) < 40_000
    db = open_db(STORE.crash_clone("keep"))
    assert dict(db.scan()) == HISTORY[-1]
    db.close()


@pytest.mark.long(ci=True)
@pytest.mark.counted
def test_flipped_bits() -> None:
    """Depending on the test counts, flip one bit of every fifth byte, one bit of every byte, or every bit."""
    sweep(lambda path: bits(path, count(5, 1, 1), all_bits=count(0, 0, 1) == 1))


@pytest.mark.long(ci=True)
@pytest.mark.counted
def test_cut_files() -> None:
    """Depending on the test counts, truncate each file to every seventh length or to every length."""
    sweep(lambda path: lengths(path, count(7, 1, 1)))


def test_a_manifest_without_its_last_edits() -> None:
    """A manifest that ends cleanly looks like an older one. Its unnamed tables must not be treated as leftovers."""
    path = next(path for path in PATHS if "MANIFEST" in path)
    content, ends = STORE.read_file(path)[: used(path)], []
    for size in range(len(content)):
        try:
            edits, torn = read_manifest(content[:size], path, 1)
        except nokv.Corruption:
            continue
        if edits and torn is None:
            ends.append(size)
    assert len(ends) > 2
    for size in ends:
        assert check(path, content[:size], f"{path}: cut to {size} bytes") == "refused"


@pytest.mark.long(ci=True)
def test_repair_of_a_cut_manifest_loses_nothing() -> None:
    """The tables and the log hold every key, however little is left of the manifest."""
    path = next(path for path in PATHS if "MANIFEST" in path)
    content = STORE.read_file(path)[: used(path)]
    for size in range(len(content)):
        disk = STORE.crash_clone("keep")
        disk.rot(path, content[:size])
        nokv.repair("db", files=disk)
        db = open_db(disk)
        assert dict(db.scan()) == HISTORY[-1], f"{path}: cut to {size} bytes"
        db.close()


def test_sectors_of_zeros_and_swapped_sectors() -> None:
    sweep(sectors)

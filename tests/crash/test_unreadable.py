"""Mapped files with unreadable pages. The process must survive, and the error must name the file and the offset.

A truncated file behaves like one with bad sectors, because touching a missing page raises SIGBUS. These tests therefore
need neither root nor a failing disk.
"""

import os
import signal
import subprocess
import sys
import textwrap
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import nokv
from nokv._ext.base import guard
from nokv.env.files import OsFiles

PAGE = os.sysconf("SC_PAGESIZE")
PLAIN: dict[str, Any] = {"compression": "none", "upper_compression": "none"}


def key(i: int) -> bytes:
    return b"key%06d" % i


@pytest.fixture
def path(tmp_path: Path) -> Path:
    with nokv.open(tmp_path / "db", **PLAIN, value_file_threshold=0) as db:
        for i in range(5000):
            db.put(key(i), b"%06d" % i + bytes(100))
        db.put(b"long", b"x" * 300_000)
        db.compact()
    return tmp_path / "db"


def table_of(path: Path) -> Path:
    (table,) = path.glob("*.sst")
    return table


def cut(file: Path, size: int) -> Callable[[], None]:
    """Truncate the file, and return a function that restores it."""
    content = file.read_bytes()
    os.truncate(file, size)

    def heal() -> None:
        with open(file, "r+b") as out:
            out.write(content)

    return heal


READS: dict[str, Callable[[nokv.DB], object]] = {
    "get": lambda db: db.get(key(4000)),
    "get_many": lambda db: db.get_many([key(1), key(4000)]),
    "scan": lambda db: list(db.scan()),
    "reverse scan": lambda db: list(db.scan(reverse=True)),
    "long value": lambda db: db.get(b"long"),
    "scan of a long value": lambda db: list(db.scan(prefix=b"long")),
    "iterator": lambda db: db.iterator().seek(key(4000)),
    "check": lambda db: db.check(),
    "compact": lambda db: db.compact(),
}


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("warm", [False, True])
@pytest.mark.parametrize("name", READS)
def test_a_table_that_was_cut_short(path: Path, name: str, warm: bool) -> None:
    table = table_of(path)
    with nokv.open(path, **PLAIN, block_cache_bytes=0 if warm else 1 << 20) as db:
        if warm:  # every block has been checked once
            assert len(list(db.scan())) == 5001
            assert db.get(key(4000)) == b"004000" + bytes(100)
        heal = cut(table, 2 * PAGE)
        with pytest.raises(nokv.errors.Unreadable) as caught:
            READS[name](db)
        assert caught.value.path == str(table)
        assert caught.value.offset >= 2 * PAGE
        if name != "compact":
            db.put(b"more", b"1")  # One bad table does not stop writes.
        heal()
    with nokv.open(path, **PLAIN) as db:
        assert len(list(db.scan(prefix=b"key"))) == 5000
        db.check()


def test_a_key_is_not_denied_by_an_unreadable_filter(path: Path) -> None:
    """The filter and the index are at the end of the file. Read as zeros, they would report every key as absent."""
    table = table_of(path)
    with nokv.open(path, **PLAIN) as used, nokv.open(path, read_only=True, **PLAIN) as unused:
        assert used.get(key(1)) and next(used.scan())
        heal = cut(table, table.stat().st_size // PAGE * PAGE - 3 * PAGE)
        for wanted in (key(1), key(2500), b"absent"):
            assert (used.get(wanted) is None) == (wanted == b"absent")  # it has its own copies of both
            with pytest.raises(nokv.errors.Unreadable):
                unused.get(wanted)
        heal()


def walk(iterator: Any) -> bytes:
    with iterator:
        iterator.seek_first()
        return iterator.value  # type: ignore[no-any-return]


class Mapped(OsFiles):
    """Keeps its mappings, so that a test can make their pages unreadable."""

    def __init__(self) -> None:
        self.maps: dict[str, Any] = {}

    def map_file(self, path: str) -> Any:
        self.maps[path] = super().map_file(path)
        return self.maps[path]


LONG_READS: dict[str, Callable[[nokv.DB], object]] = {
    "get": lambda db: db.get(b"long"),
    "get_many": lambda db: db.get_many([b"long"])[0],
    "scan": lambda db: dict(db.scan(prefix=b"long"))[b"long"],
    "reverse scan": lambda db: dict(db.scan(prefix=b"long", reverse=True))[b"long"],
    "iterator": lambda db: walk(db.iterator(prefix=b"long")),
    "snapshot": lambda db: db.snapshot().get(b"long"),
    "transaction": lambda db: db.run(lambda transaction: transaction.get(b"long")),
}


@pytest.mark.sample(2)
@pytest.mark.parametrize("name", [*LONG_READS, "compact", "checkpoint"])
def test_a_long_value_of_a_block_in_the_cache(path: Path, name: str) -> None:
    """A value that is too long for the cache is copied on every read, so an earlier checksum proves nothing."""
    files = Mapped()
    with nokv.open(path, **PLAIN, value_file_threshold=0, files=files, block_cache_bytes=1 << 20) as db:
        for read in LONG_READS.values():
            assert read(db) == b"x" * 300_000
        data = files.maps[str(table_of(path))]
        guard.lose(data, bytes(data).index(b"x" * 300_000) + 200_000)
        assert db.get(key(1)) == b"000001" + bytes(100)
        if name == "checkpoint":
            db.checkpoint(path.with_name("copy"))  # It makes a hard link and reads nothing.
        elif name == "compact":
            with pytest.raises(nokv.errors.Unreadable, match="cannot read"):
                db.compact()
        else:
            with pytest.raises(nokv.errors.Unreadable, match="cannot read"):
                LONG_READS[name](db)
    with nokv.open(path) as db:
        assert db.get(b"long") == b"x" * 300_000


def test_a_value_file_that_was_cut_short(tmp_path: Path) -> None:
    with nokv.open(tmp_path / "db", value_file_threshold=1000, **PLAIN) as db:
        for i in range(20):
            db.put(key(i), bytes([i]) * 20_000)
        db.flush()
        (file,) = (tmp_path / "db").glob("*.val")
        heal = cut(file, 10 * PAGE)
        assert db.get(key(0)) == bytes(20_000)
        for read in (lambda: db.get(key(19)), lambda: list(db.scan()), db.check):
            with pytest.raises(nokv.errors.Unreadable) as caught:
                read()
            assert caught.value.path == str(file)
        report = db.verify()
        assert report.damaged
        heal()


class Failing(OsFiles):
    """The disk cannot read the page of each log segment that holds `needle`, until it is healed."""

    needle = b""

    def map_file(self, path: str) -> Any:
        data = super().map_file(path)
        at = bytes(data).find(self.needle) if self.needle and path.endswith(".wal") else -1
        if at >= 0:
            guard.lose(data, at)
        return data


def test_an_unreadable_log_is_not_a_shorter_log(tmp_path: Path) -> None:
    """Zero-filled pages look like records that were never written, so the log would seem to end before them."""
    path = tmp_path / "db"
    files = Failing()
    subprocess.run(
        [
            sys.executable,
            "-c",
            f"""
import nokv, os
db = nokv.open({str(path)!r})
for i in range(2000):
    db.put(b"%06d" % i, bytes(100))
db.sync()
os._exit(0)  # a killed process leaves everything to the log
""",
        ],
        check=True,
    )
    reader = nokv.open(path, read_only=True, files=files)
    files.needle = b"001000"
    for options in ({}, {"read_only": True}):
        with pytest.raises(nokv.errors.Unreadable) as caught:
            nokv.open(path, files=files, **options)  # type: ignore[arg-type]
        assert caught.value.path.endswith(".wal")
    files.needle = b""
    assert len(reader) == 2000
    reader.close()
    with nokv.open(path, files=files) as db:  # nothing was changed
        assert len(db) == 2000
        follower = nokv.open(path, read_only=True, files=files)
        db.put(b"later", b"1")
        files.needle = b"later"
        with pytest.raises(nokv.errors.Unreadable):
            follower.refresh()
        files.needle = b""
        assert follower.refresh()
        assert follower.get(b"later") == b"1"
        follower.close()


def test_records_that_the_log_does_not_take_are_written_elsewhere(tmp_path: Path) -> None:
    batch = nokv.WriteBatch()
    batch.put(b"batch", bytes(3 * PAGE))
    writes: dict[str, Callable[[nokv.DB], None]] = {
        "one": lambda db: db.put(b"one", bytes(3 * PAGE)),
        "many": lambda db: db.put_many([(b"many", bytes(3 * PAGE))]),
        "batch": lambda db: db.write(batch),
        "checked": lambda db: db.write_if(batch, lambda: None),
        "small": lambda db: [db.put(b"small", b"%d" % i) for i in range(1000)] and None,
    }
    for name, write in writes.items():
        path = tmp_path / name
        with nokv.open(path) as db:
            db.put(b"before", b"1")
            (log,) = (path / "wal").glob("*.wal")
            cut(log, PAGE)
            write(db)
            db.put(b"after", b"1", sync=True)
            expected = dict(db.scan())
            assert len(expected) == 3
            assert len(list((path / "wal").glob("*.wal"))) == 2
            db.flush()  # The truncated log is no longer needed.
        with nokv.open(path) as db:
            assert dict(db.scan()) == expected


def test_what_is_closed_is_forgotten(path: Path) -> None:
    table = table_of(path)
    db = nokv.open(path, **PLAIN)
    heal = cut(table, PAGE)
    with pytest.raises(nokv.errors.Unreadable):
        db.get(key(4000))
    db.close()
    del db
    heal()
    data = OsFiles().map_file(str(table))
    guard.check(data)
    assert bytes(data) == table.read_bytes()


def test_several_threads_meet_it_at_once(path: Path) -> None:
    table = table_of(path)
    with nokv.open(path, **PLAIN) as db:
        heal = cut(table, PAGE)
        barrier = threading.Barrier(8)
        errors: list[BaseException] = []

        def read() -> None:
            barrier.wait()
            for i in range(2000, 2200):
                try:
                    db.get(key(i))
                except nokv.errors.Unreadable as error:
                    errors.append(error)

        threads = [threading.Thread(target=read) for _ in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert len(errors) == 8 * 200
        heal()


# -- processes: what the handler of SIGBUS leaves to others ----------------------------------------------------------
def run(path: Path, code: str) -> subprocess.CompletedProcess[str]:
    head = f"""
        import faulthandler, mmap, os, signal, sys
        import nokv
        PATH, PAGE = {str(path)!r}, {PAGE}
        def foreign():
            with open(PATH + "/foreign", "w+b") as file:
                file.truncate(2 * PAGE)
                memory = mmap.mmap(file.fileno(), 2 * PAGE)
                file.truncate(0)
                return memory[PAGE]
        def ours():
            db = nokv.open(PATH, read_only=True)
            table = next(n for n in os.listdir(PATH) if n.endswith(".sst"))
            os.truncate(PATH + "/" + table, PAGE)
            try:
                db.get(b"key004000")
            except nokv.errors.Unreadable:
                print("typed", flush=True)
            return db
    """
    return subprocess.run(
        [sys.executable, "-c", textwrap.dedent(head) + textwrap.dedent(code)],
        capture_output=True, text=True, timeout=60,
    )  # fmt: skip


@pytest.fixture
def quiet() -> Iterator[None]:
    """Disable core files, because the child processes are meant to crash."""
    import resource

    before = resource.getrlimit(resource.RLIMIT_CORE)
    resource.setrlimit(resource.RLIMIT_CORE, (0, before[1]))
    yield
    resource.setrlimit(resource.RLIMIT_CORE, before)


def test_a_fault_of_others_ends_the_process_as_before(path: Path, quiet: None) -> None:
    done = run(path, "db = ours(); foreign()")
    assert (done.returncode, done.stdout) == (-signal.SIGBUS, "typed\n")
    assert done.stderr == ""


def test_a_signal_that_was_sent_ends_the_process_as_before(path: Path, quiet: None) -> None:
    done = run(path, "db = ours(); os.kill(os.getpid(), signal.SIGBUS); print('alive')")
    assert (done.returncode, done.stdout) == (-signal.SIGBUS, "typed\n")


@pytest.mark.long(ci=True)
@pytest.mark.parametrize(
    "code",
    [
        "faulthandler.enable(); db = ours(); foreign()",
        "db = nokv.open(PATH); faulthandler.enable(); db.close(); db = ours(); foreign()",
        "db = ours(); faulthandler.enable(); foreign()",
        "db = nokv.open(PATH); faulthandler.enable(); db.close(); db = ours(); faulthandler.disable(); "
        "faulthandler.enable(); other = nokv.open(PATH + '2'); foreign()",
    ],
)
def test_faulthandler_reports_the_faults_of_others_once(path: Path, quiet: None, code: str) -> None:
    done = run(path, code)
    assert (done.returncode, done.stdout) == (-signal.SIGBUS, "typed\n")
    assert done.stderr.count("Fatal Python error: Bus error") == 1
    assert "foreign" in done.stderr


def test_a_forked_child_is_guarded_too(path: Path) -> None:
    done = run(
        path,
        """
        import warnings; warnings.simplefilter("ignore")
        db = nokv.open(PATH)
        child = os.fork()
        if child == 0:
            db = ours()
            os._exit(0)
        sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
        """,
    )
    assert (done.returncode, done.stdout) == (0, "typed\n"), done.stderr

"""No file, pipe or socket of ours is ever descriptor 0, 1 or 2, where a line that is printed would damage it.

A process runs each scenario with these descriptors closed, and closes them again between the steps, as a daemon may at
any time. It looks at them after every call of a function, on all threads. A new feature is covered as soon as a
scenario uses it.
"""

import contextlib
import itertools
import os
import stat
import subprocess
import sys
import threading
import traceback
from pathlib import Path

import pytest

import nokv
from nokv.compat import diskcache
from nokv.engine.db import _open_databases
from nokv.env.platform import LINUX
from nokv.local.etcd import EtcdThread
from tests.e2e.helpers.commands import ok

pytestmark = [pytest.mark.e2e, pytest.mark.long(ci=True)]


def use_engine(path):
    with nokv.open(path, wal_segment_bytes=256 << 10) as db:
        yield
        for number in range(4):  # This begins new segments of the log.
            db.put(b"%d" % number, os.urandom(100_000), sync=True)
        for step in (db.flush, db.compact, db.verify, db.stats, lambda: db.checkpoint(f"{path}.copy")):
            yield
            step()
        yield
        tables = db.export_sst(f"{path}.tables")
        yield
        db.ingest_sst([f"{path}.tables/{table.name}" for table in tables])
        yield
        with nokv.open(path, read_only=True) as reader:
            assert len(reader) == 4
        yield
    for tool in (nokv.check, nokv.repair, nokv.destroy):
        yield
        tool(path)


def use_shared(path):
    with nokv.open(path, shared=True) as db:
        db.put(b"key", b"value")
        yield
        db.flush()  # This starts the helper.
        if LINUX:
            helper = db.stats()["shared"]["holder_pid"]
            assert helper not in (0, os.getpid())
            assert {os.readlink(f"/proc/{helper}/fd/{number}") for number in range(3)} == {os.devnull}
        for step in (db.compact, lambda: nokv.open(path, shared=True).close()):
            yield
            step()
        yield


def use_caches(path):
    with nokv.Cache(path) as cache:
        yield
        cache["key"] = "value"
        yield
        cache.clear()
    yield
    with diskcache.Cache(f"{path}.compat") as cache:
        cache["key"] = bytes(100_000)
        yield
        assert cache.read("key").name


def use_server_and_client(path):
    with EtcdThread(path) as etcd:
        yield
        with nokv.connect(f"etcd://{etcd.address}", timeout_s=60) as db:
            yield
            db.put(b"key", b"value")


def use_commands(path):
    nokv.open(path).close()
    for words in (("backup", "create", f"{path}.backup", "--db", path), ("export", f"{path}.jsonl", "--db", path)):
        yield
        ok(*words)


SCENARIOS = use_engine, use_shared, use_caches, use_server_and_client, use_commands


def finish_background_work():
    """Nothing can protect a file that one thread opens at the very moment at which another closes the streams."""
    for db in list(_open_databases):
        with contextlib.suppress(nokv.ReadOnly, nokv.Closed):
            for executor in db._writable().threads:
                executor.drain()


def run_without_streams(folder):
    """Run the scenarios in this process, and write down what has been found on a standard descriptor."""

    def look(frame, event, _argument):
        if event in ("return", "c_return") and not found:
            for number in range(3):
                try:
                    status = os.fstat(number)
                except OSError:
                    continue
                if not stat.S_ISCHR(status.st_mode):
                    found.append(f"descriptor {number}:\n{''.join(traceback.format_stack(frame))}")

    found, closing = [], False
    threading.setprofile(lambda *event: closing and look(*event))
    with open(f"{folder}/report", "w") as report:
        try:
            for closing in (False, True):  # The first pass loads the modules, whose files Python itself opens.
                for scenario in SCENARIOS:
                    for _ in itertools.chain([None], scenario(f"{folder}/{scenario.__name__}-{closing}")):
                        if closing:
                            finish_background_work()
                            os.closerange(0, 3)
                            sys.setprofile(look)
            sys.setprofile(None)
        except Exception:  # the outermost loop of this process, which has no standard error
            found.append(traceback.format_exc())
        report.write("".join(found) or "nothing")


def test_nothing_of_ours_takes_the_place_of_a_closed_stream(tmp_path):
    program = f"import tests.e2e.cli.test_standard_descriptors as test; test.run_without_streams({str(tmp_path)!r})"
    subprocess.run([sys.executable, "-c", program], cwd=Path(__file__).parents[3], check=True)
    report = (tmp_path / "report").read_text()
    assert report == "nothing", report

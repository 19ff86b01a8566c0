"""Clients across threads, forks and event loops that end."""

import asyncio
import copy
import gc
import pickle
import re
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import pytest

import nokv
from nokv.client import ClusterClient
from nokv.client.aio import arguments_of

FORKED = """
import gc, os, sys, threading, unittest, warnings, nokv
warnings.filterwarnings("ignore", ".* is multi-threaded")  # Python warns about this fork
if sys.argv[2] == "in C":  # uWSGI forks without calling the hooks. To do just that here could leave the GIL locked.
    register = os.register_at_fork
    def register_others(**hooks):
        if not sys._getframe(1).f_globals["__name__"].startswith("nokv.client"):
            register(**hooks)
    os.register_at_fork = register_others
db = nokv.connect(sys.argv[1], timeout_s=60)
db.put_many({b"a": b"1", b"b": b"2"})
typed = db.typed(key=str, value=str)
transaction, batch, snapshot, scan, cursor = db.transaction(), db.write_batch(), db.snapshot(), db.scan(), db.iterator()
transaction.put(b"open", b"")
next(scan), cursor.seek_first()
inherited = [
    transaction.commit, lambda: transaction.get(b"a"), lambda: transaction.put(b"a", b""), batch.commit,
    lambda: snapshot.get(b"a"), snapshot.scan, cursor.next, lambda: cursor.key,
]

def child(number):
    assert typed["a"] == "1"
    db.run(lambda txn: txn.put(b"child %d" % number, txn.get(b"b")))
    for call in inherited:
        unittest.TestCase().assertRaises(nokv.Forked, call)
    if number == 0:  # a grandchild
        fork(100)
    unittest.TestCase().assertRaises(nokv.Forked, next, scan)
    transaction.rollback(), snapshot.close(), scan.close(), cursor.close()
    db.close()
    gc.collect()

def fork(number):
    if not (pid := os.fork()):
        child(number)
        sys.exit()  # unlike os._exit, this frees whatever the interpreter can free
    assert os.waitpid(pid, 0)[1] == 0

def work(number):
    while not ending.is_set():
        db.run(lambda txn: txn.put(b"n%d" % number, txn.get(b"n%d" % number, b"") + b"."))
        done[number] += 1
        assert db.count(prefix=b"b") == 1

ending, done = threading.Event(), [0, 0]
if sys.argv[2] == "in C":
    fork(1)
else:
    busy = [threading.Thread(target=work, args=(number,), daemon=True) for number in range(2)]
    for thread in busy:
        thread.start()
    for number in range(4):
        fork(number)
    ending.set()
    for thread in busy:
        thread.join()
assert [len(db.get(b"n%d" % number, b"")) for number in range(2)] == done
assert db[b"child 1"] == b"2" and b"open" not in db
assert next(scan) == (b"b", b"2") and snapshot.get(b"child 1") is None
transaction.commit()
assert b"open" in db
"""

FORKED_ASYNC = """
import asyncio, multiprocessing, pickle, sys, unittest, warnings, nokv, nokv.client
warnings.filterwarnings("ignore", ".* is multi-threaded")
db = nokv.client.connect_async(sys.argv[1], shared=True, timeout_s=60)

async def child():
    await db.put(b"child", await db.get(b"a"))
    if db.__class__.__name__ != "AsyncDB":
        with unittest.TestCase().assertRaises(nokv.Forked):
            await anext(scan)
    await db.close()

async def main():
    global scan
    await db.put_many({b"a": b"1", b"b": b"2"})
    scan = db.scan()
    await anext(scan)
    worker = multiprocessing.get_context("fork").Process(target=lambda: asyncio.run(child()))
    worker.start()
    await asyncio.to_thread(worker.join)
    assert worker.exitcode == 0 and await anext(scan) == (b"b", b"2")
    async with db, pickle.loads(pickle.dumps(db)) as copy:
        assert await db.get(b"child") == await copy.get(b"child") == b"1"

asyncio.run(main())
"""

EXITING = """
import asyncio, gc, os, sys, nokv.client
def main():
    loop, db = asyncio.new_event_loop(), nokv.client.connect_async(sys.argv[1], timeout_s=60)
    loop.run_until_complete(db.put(b"a", b"1"))
    if not os.fork():
        return  # the child drops the client and its loop, with the tasks that read the parent's streams
    assert os.wait()[1] == 0
    assert loop.run_until_complete(db.get(b"a")) == b"1" and db.stats["retries"] == 0
    loop.run_until_complete(db.close())
    loop.close()
main()
gc.collect()
"""

LAZY = """
import sys, nokv, nokv.client.blocking
from nokv.client.forks import LAZY_MODULES
for name in LAZY_MODULES:
    __import__(name)
assert not set(sys.argv[1:]) - set(sys.modules), set(sys.argv[1:]) - set(sys.modules)
"""

LOOPS = """
import asyncio, sys
from nokv.client import AsyncClusterClient
async def main():
    async with AsyncClusterClient(sys.argv[1]) as db:
        await db.put(b"a", b"1")
        assert await db.get(b"a") == b"1"
for _ in range(20):
    asyncio.run(main())
"""


async def run(program: str, *arguments: str) -> None:
    """Run a program, which must succeed and print nothing to standard error."""
    command = [sys.executable, "-c", program, *arguments]
    done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stderr) == (0, ""), done.stderr


@pytest.mark.sample(1)
@pytest.mark.parametrize("how", ["among busy threads", "in C"])
async def test_a_forked_child_uses_the_client_and_leaves_its_parent_alone(cluster: Any, how: str) -> None:
    await run(FORKED, cluster.coordinator_address, how)


@pytest.mark.long(ci=True)
async def test_an_asyncio_handle_survives_a_fork_and_pickling(cluster: Any, tmp_path: Path) -> None:
    for address in (cluster.coordinator_address, f"file:{tmp_path}/data"):
        await run(FORKED_ASYNC, address)


@pytest.mark.long(ci=True)
async def test_a_child_does_not_free_the_tasks_of_its_parent(cluster: Any) -> None:
    await run(EXITING, cluster.coordinator_address)


@pytest.mark.long(ci=True)
async def test_the_modules_that_calls_import_are_loaded_before_a_fork() -> None:
    """The modules that only create a client, or that a client's calls do not reach, are left out."""
    skipped = {"__init__.py", "address.py", "description.py", "forks.py", "opening.py", "unlocking.py", "tikv.py"}
    sources = [path for path in Path(nokv.client.__file__).parent.rglob("*.py") if path.name not in skipped]
    lazy = {name for path in sources for name in re.findall(r"(?m)^ {8,}from (\S+) import", path.read_text())}
    assert lazy
    await run(LAZY, *lazy)


async def test_a_pickled_client_keeps_its_options_and_its_copies_share_connections(cluster: Any) -> None:
    def work() -> None:
        with ClusterClient(cluster.coordinator_address, timeout_s=40, read="follower", versions="counted") as db:
            data = pickle.dumps(db.family("f", create=True).typed(key=str, value=int))
            pickle.loads(data)["a"] = 1  # noqa: S301
            assert pickle.loads(data)["a"] == 1  # noqa: S301
            first, second = copy.copy(db), copy.copy(db)
            assert first is second is not db and arguments_of(first._inner) == arguments_of(db._inner)
            first.close()
            assert second.families().keys() == {"plain", "f"}
            with db.snapshot() as snapshot, pytest.raises(TypeError, match="cannot be pickled"):
                pickle.dumps(snapshot)
        with pytest.raises(nokv.Closed):
            pickle.dumps(db)

    await asyncio.to_thread(work)


@pytest.mark.long(ci=True)
async def test_closing_is_silent_whatever_becomes_of_the_loop(cluster: Any) -> None:
    await run(LOOPS, cluster.coordinator_address)


@pytest.mark.long(ci=True)
async def test_clients_share_a_thread_and_forgotten_ones_close(cluster: Any) -> None:
    def work() -> list[Any]:
        first = ClusterClient(cluster.coordinator_address)
        first.put(b"a", b"1")
        threads = threading.active_count()
        clients = [ClusterClient(cluster.coordinator_address) for _ in range(50)]
        assert [client.get(b"a") for client in clients] == [b"1"] * 50
        assert threading.active_count() <= threads + 1
        inner = [client._inner for client in clients]
        del clients
        gc.collect()
        first.get(b"a")  # The loop has now handled all earlier requests.
        first.close()
        return inner

    assert all(client.closed for client in await asyncio.to_thread(work))

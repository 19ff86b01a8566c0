"""Small ordinary programs run unchanged on a directory and on a cluster, blocking and with asyncio."""

import asyncio
import json
import re
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager
from datetime import timedelta
from itertools import islice
from pathlib import Path
from threading import Thread
from typing import Any

import numpy
import pytest

import nokv
import nokv.aio
from nokv.client import AsyncClusterClient
from nokv.client.absent import ABSENT
from nokv.local.cluster import LocalCluster
from scripts.dev import reference
from tests.counts import count
from tests.e2e.helpers import differences
from tests.e2e.helpers.commands import ROOT, ok
from tests.model import programs
from tests.project.typing.shop import async_declared_shop, async_shop, declared_shop, shop
from tests.support.knobs import draw, knobs
from tests.support.knobs.table import CLIENT, ENGINE
from tests.support.waiting import until

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]
PLACES = ["directory", "cluster"]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("programs") / "c"


@pytest.fixture(scope="module")
def coordinators(folder: Path) -> Iterator[tuple[str, ...]]:
    ok("cluster", "up", "--dir", folder, "--meta-roots", 1, "--detach")
    found = LocalCluster.load(folder)
    try:
        with nokv.connect(found.coordinator_addresses, timeout_s=30.0) as db:
            db.put(b"border", b"")
            ok("region", "split", "--key", "job:5", "--dir", folder)  # programs do not notice it
        yield tuple(found.coordinator_addresses)
    finally:
        found.stop_all()


@pytest.fixture(params=PLACES)
def db(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Any]:
    if request.param == "directory":
        with nokv.open(tmp_path / "data") as directory:
            yield directory
        return
    with nokv.connect(request.getfixturevalue("coordinators"), timeout_s=30.0) as cluster:
        cluster.clear()
        yield cluster


def in_threads(count: int, work: Callable[[int], None]) -> None:
    failed: list[BaseException] = []

    def run(number: int) -> None:
        try:
            work(number)
        except BaseException as error:
            failed.append(error)

    threads = [Thread(target=run, args=(number,)) for number in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not failed, failed


@pytest.mark.long(ci=True)
# -- programs ---------------------------------------------------------------------------------------------------------
async def test_composite_keys_and_dataclasses(coordinators: tuple[str, ...]) -> None:
    with nokv.connect(coordinators, timeout_s=30.0) as db:
        db.clear()
        await asyncio.to_thread(shop, db)
        await asyncio.to_thread(declared_shop, db)
        async with AsyncClusterClient(coordinators, timeout_s=30.0) as client:
            await async_shop(client)
            await async_declared_shop(client)
        db.put(b"array", numpy.arange(3, dtype="uint8"))
        assert db.pop(b"array") == b"\0\1\2"
        db.drop_family("orders")
        db.drop_family("takings")


def test_the_examples_of_the_reference(
    coordinators: tuple[str, ...], folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for name in reference.example_names(cluster=True):
        reference.run_example(name, address=coordinators[0], cluster=folder)


def test_sessions_that_expire(db: Any) -> None:
    db.put(b"session:ada", b"token", ttl=timedelta(hours=1))
    db.put(b"session:bob", b"token", ttl_ms=400)
    with db.transaction() as txn:
        txn.put(b"session:eve", b"token", ttl_ms=400)
        txn.put(b"session:kim", b"token")
    assert db.count(prefix=b"session:") in (2, 3, 4)  # On a slow machine, one or both have expired already.
    until(lambda: db.get(b"session:bob") is None and db.get(b"session:eve") is None, limit_s=10)
    assert list(db.scan(prefix=b"session:", values=False)) == [b"session:ada", b"session:kim"]
    assert db.setdefault(b"session:bob", b"new") == b"new"
    db.put(b"session:ada", b"for ever")
    with pytest.raises(nokv.UsageError, match="time to live"):
        db.put(b"session:ada", b"", ttl_ms=0)
    assert db[b"session:ada"] == b"for ever"


def test_a_counter(db: Any) -> None:
    def add_ten(_: int) -> None:
        def add(txn: Any) -> None:
            txn.put(b"n", b"%d" % (int(txn.get(b"n", b"0")) + 1))

        for _ in range(10):
            db.run(add)

    in_threads(4, add_ten)
    assert db[b"n"] == b"40"


@pytest.mark.sample(1)
def test_a_job_queue(db: Any) -> None:
    """Each job is done exactly once, whichever worker takes it."""
    db.update({b"job:%02d" % number: b"work" for number in range(30)})
    done: list[bytes] = []

    def worker(_: int) -> None:
        while True:
            try:
                key, _ = db.popitem()
            except KeyError:
                return
            done.append(key)

    in_threads(4, worker)
    assert sorted(done) == [b"job:%02d" % number for number in range(30)]
    assert len(db) == 0 and db.pop(b"job:01", None) is None
    with pytest.raises(KeyError):
        db.pop(b"job:01")


def test_a_leaderboard(db: Any) -> None:
    scores = db.typed(key=int, value=str)
    scores.update({310: "Ada", 12: "Bob", 95: "Eve"})
    assert list(scores.scan(reverse=True, limit=2)) == [(310, "Ada"), (95, "Eve")]
    assert dict(scores) == {12: "Bob", 95: "Eve", 310: "Ada"} and len(scores) == 3
    del scores[12]
    assert scores.get(12) is None and 95 in scores
    assert next(reversed(db)) == db.typed(key=int, value=str).key_bytes(310)


def test_an_event_log(db: Any) -> None:
    def append(number: int) -> None:
        for at in range(20):
            db.put(b"event:%d:%04d" % (number, at), json.dumps({"at": at}).encode())

    in_threads(3, append)
    with db.snapshot() as before:
        db.delete_range(prefix=b"event:1:")
        assert before.count(prefix=b"event:") == 60 == len(list(before.keys()))
        assert dict(before) == dict(before.items()) and b"event:1:0003" in before
    assert db.count(b"event:", b"event:2") == 20
    with pytest.raises(nokv.Closed):
        before.get(b"event:1:0003")
    with db.write_batch() as batch:
        batch.delete_range(prefix=b"event:")
        batch.put(b"event:last", b"1")
    assert list(db.items()) == [(b"event:last", b"1")]


def test_optimistic_locking(db: Any) -> None:
    """Of two transactions that read the same page, one commits and the other gets a conflict."""
    db[b"page"] = b"first"
    with db.transaction() as mine:
        text = mine.get(b"page")
        with mine.outside():
            with db.transaction() as other:
                other.put(b"page", other.get(b"page") + b", second")
        mine.put(b"page", text + b", third")
        with pytest.raises(nokv.Conflict):
            mine.commit()
    assert db[b"page"] == b"first, second"
    with pytest.raises(KeyError):
        db[b"no page"]


# -- watching ---------------------------------------------------------------------------------------------------------
@pytest.fixture(params=[*PLACES, "shared"])
def watched(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Any]:
    if request.param == "cluster":
        opened = nokv.connect(request.getfixturevalue("coordinators"), timeout_s=30.0)
    else:
        opened = nokv.open(tmp_path / "data", shared=request.param == "shared")
    with opened as db:
        db.clear()
        yield db


def test_a_watcher_ends_with_its_family(watched: Any) -> None:
    db = watched
    jobs = db.family("jobs", create=True)
    with db.watch(family=jobs) as by_handle, db.watch(family="jobs") as by_name:
        jobs.put(b"job", b"old")
        db.drop_family("jobs")
        db.family("jobs", create=True).put(b"job", b"new")
        for changes in (by_handle, by_name):
            seen: list[Any] = []
            with pytest.raises(nokv.NotFound):
                seen.extend(change.value for change in changes)
            assert b"new" not in seen
    db.drop_family("jobs")


def test_families_and_typed_views_are_watched(watched: Any) -> None:
    family = watched.family("orders", create=True)
    orders = family.typed(key=(str, int), value=int)
    with family.watch() as raw, orders.watch(prefix=("ada",)) as changes:
        watched[orders.key_bytes(("ada", 9))] = b"in another family"
        orders["adam", 1] = 0
        orders["ada", 1] = 0
        del orders["ada", 1]
        orders.delete_range(("ada", 2), ("ada", 5))
        assert [(change.kind, change.key, change.value, change.end) for change in islice(changes, 3)] == [
            ("put", ("ada", 1), 0, None),
            ("delete", ("ada", 1), None, None),
            ("delete_range", ("ada", 2), None, ("ada", 5)),
        ]
        assert next(raw).key == orders.key_bytes(("adam", 1)) and changes.poll() is None
        family[orders.key_bytes(("ada", 3))] = b"no number"
        with pytest.raises(nokv.Corruption):
            next(changes)
        sequence = changes.sequence
        orders.clear()
    with orders.watch(prefix=("ada",), after=sequence) as changes:
        cleared = next(changes)
        assert cleared.covers(("ada", -7)) and not cleared.covers(("adam", 1)) and not cleared.covers(("ab", 1))
    assert changes.closed
    for handle in (watched.snapshot(), watched.transaction()):
        with handle, pytest.raises(nokv.UsageError, match="cannot be watched"):
            orders.within(handle).watch()
    watched.drop_family("orders")


def test_a_watcher_sees_every_change_in_order(watched: Any) -> None:
    db = watched
    db.put(b"job:0", b"before")
    other = db.family("other", create=True)
    with db.watch(prefix=b"job:") as changes, db.watch(family=other) as others:
        db.put(b"job:9", b"1")
        db.put(b"job:9", bytes(5000))
        db.put(b"elsewhere", b"")
        db.put_many({b"job:1": b"", b"job:8": b"2"})
        db.delete(b"job:9")
        with db.write_batch() as batch:
            batch.delete_range(b"a", b"job:7")
            batch.put(b"job:2", b"3")
        other.clear()
        assert [(change.kind, change.key, change.value, change.end) for change in islice(changes, 7)] == [
            ("put", b"job:9", b"1", None),
            ("put", b"job:9", bytes(5000), None),
            ("put", b"job:1", b"", None),
            ("put", b"job:8", b"2", None),
            ("delete", b"job:9", None, None),
            ("delete_range", b"job:", None, b"job:7"),
            ("put", b"job:2", b"3", None),
        ]
        assert changes.poll() is None
        cleared = next(others)
        assert (cleared.kind, cleared.key, cleared.end) == ("delete_range", b"", None) and others.poll() is None


def test_a_watcher_gets_every_put_of_many_threads_once_and_causes_before_effects(watched: Any) -> None:
    def work(number: int) -> None:
        for turn in range(20):
            watched.put(b"job:9", b"%d %d" % (number, turn))
            watched.put(b"job:1", b"%d %d" % (number, turn))

    with watched.watch(prefix=b"job:") as changes:
        in_threads(4, work)
        found = list(islice(changes, 160))
        assert changes.poll() is None
    for number in range(4):
        own = [change for change in found if change.value.startswith(b"%d " % number)]
        expected = [(key, b"%d %d" % (number, turn)) for turn in range(20) for key in (b"job:9", b"job:1")]
        assert [(change.key, change.value) for change in own] == expected
        assert len({change.sequence for change in own}) == 40


def test_a_watcher_resumes_without_a_gap(watched: Any) -> None:
    with watched.watch(prefix=b"job:") as changes:
        watched.put(b"job:0", b"")
        watched.put_many({b"job:1": b"", b"job:8": b""})
        first = changes.poll()
        assert first.key == b"job:0" and changes.sequence >= first.sequence and next(changes).key == b"job:1"
        sequence = changes.sequence
    watched.delete(b"job:9")
    with watched.watch(prefix=b"job:", after=sequence) as changes:
        keys = [change.key for change in iter(changes.poll, None)]
        assert keys in ([b"job:8", b"job:9"], [b"job:1", b"job:8", b"job:9"])  # a cluster repeats the whole write
        sequence = changes.sequence
    with watched.watch(prefix=b"job:", after=sequence) as changes:
        assert changes.poll() is None
    with watched.watch(prefix=b"job:", after=first.sequence) as changes:
        assert next(changes).key == b"job:1"
    for wrong in (-1, "7", True):
        with pytest.raises(nokv.UsageError):
            watched.watch(after=wrong)


def test_a_watcher_cannot_resume_after_changes_that_have_left_the_log(tmp_path: Path) -> None:
    with nokv.open(tmp_path) as db, db.watch() as changes:
        sequence = changes.sequence
    with nokv.open(tmp_path, wal_segment_bytes=65536) as db:
        for number in range(20):
            db.put(b"%d" % number, bytes(30_000))
            db.flush()
        with pytest.raises(nokv.FellBehind):
            db.watch(after=sequence).poll()
        with pytest.raises(nokv.FellBehind):
            db.watch(after=1 << 40)


# -- the same with asyncio --------------------------------------------------------------------------------------------
@pytest.fixture(params=PLACES)
async def adb(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Any]:
    opened: AbstractAsyncContextManager[Any]
    if request.param == "directory":
        opened = await nokv.aio.open(tmp_path / "data")
    else:
        opened = AsyncClusterClient(request.getfixturevalue("coordinators"), timeout_s=30.0)
    async with opened as db:
        await db.clear()
        yield db


@pytest.mark.sample(1)
async def test_programs_with_asyncio(adb: Any) -> None:
    db = adb
    await db.put(b"session", b"token", ttl_ms=300)
    await asyncio.gather(*(db.put(b"item:%02d" % number, b"%d" % number) for number in range(50)))
    assert await db.count(prefix=b"item:") == 50
    assert [key async for key in db.scan(prefix=b"item:", values=False, reverse=True, limit=1)] == [b"item:49"]
    assert await db.setdefault(b"owner", b"Ada") == b"Ada" and await db.contains(b"owner")
    assert await db.pop(b"owner") == b"Ada" and await db.pop(b"owner", None) is None
    typed = db.typed(key=str, value=json)
    await typed.put("Ada", {"born": 1815})
    assert await typed.get("Ada") == {"born": 1815}
    while await db.get(b"session") is not None:
        await asyncio.sleep(0)
    async with db.snapshot() as before:
        await db.delete_range(prefix=b"item:")
        assert await before.count(prefix=b"item:") == 50 and await before.get(b"item:07") == b"7"
    async with db.write_batch() as batch:
        batch.put(b"a", b"1", ttl_ms=60_000)
        batch.delete(b"a")
    assert [key async for key in db] == [b"Ada"]


async def test_families_and_typed_views_are_watched_with_asyncio(adb: Any) -> None:
    family = await adb.family("notes", create=True)
    notes = family.typed(key=str, value=json)
    async with family.watch(prefix=b"a") as raw, adb.watch(family=family) as whole, notes.watch(prefix="a") as changes:
        await notes.put("bob", [])
        await notes.put("ada", [1])
        change = await anext(changes)
        assert (change.key, change.value) == ("ada", [1]) and change.raw == await anext(raw)
        assert (await anext(whole)).key == b"bob"
    assert changes.closed and [change async for change in changes] == []
    await adb.drop_family("notes")


@pytest.mark.sample(1)
# -- random programs -------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("asynchronous", [False, True], ids=["blocking", "asyncio"])
@pytest.mark.parametrize("place", ["directory", "shared", "cluster"])
@pytest.mark.counted
async def test_random_programs_mean_the_same(place: str, asynchronous: bool, request: Any, tmp_path: Path) -> None:
    if place == "cluster":
        opened = (AsyncClusterClient if asynchronous else nokv.connect)(
            request.getfixturevalue("coordinators"), timeout_s=30
        )
    else:
        opened = (nokv.aio.open if asynchronous else nokv.open)(tmp_path / "data", shared=place == "shared")
    async with programs.entered(opened) as db:
        assert isinstance(db, nokv.api.AsyncStore if asynchronous else nokv.api.Store)
        every_misuse = [(None, programs.misuse, number) for number in range(len(programs.MISUSE))]
        for seed in range(asynchronous, 2 * count(1, 6, 200), 2):
            steps = programs.program(seed, 100) + every_misuse
            with knobs(draw(seed, CLIENT, ENGINE)):
                found, expected = await programs.run(db, steps), await programs.run(programs.Model(), steps)
                for number, step in enumerate([*steps, "the contents at the end"]):
                    assert found[number] == expected[number], f"seed {seed}, step {number}: {step}"


# -- what only one of them has ----------------------------------------------------------------------------------------
def test_counted_versions(coordinators: tuple[str, ...]) -> None:
    with nokv.connect(coordinators, timeout_s=30.0, versions="counted") as db:
        db.clear()
        assert db.get_versioned(b"page") == (None, 0)
        assert db.put(b"page", b"a", expect=0) == 1
        db.put(b"page", b"b")
        with pytest.raises(nokv.Conflict) as caught:
            db.put(b"page", b"c", expect=1)
        assert caught.value.version == 2 and db.get_versioned(b"page") == (b"b", 2)

        def save(_: int) -> None:
            for _ in range(5):
                while True:
                    value, version = db.get_versioned(b"page")
                    try:
                        db.put(b"page", value + b".", expect=version)
                        break
                    except nokv.Conflict:
                        continue

        in_threads(4, save)
        assert db.get_versioned(b"page") == (b"b" + b"." * 20, 22)
        with pytest.raises(nokv.Conflict):
            db.delete(b"page", expect=21)
        db.delete(b"page", expect=22)
        assert b"page" not in db
        notes = db.typed(key=str, value=json)
        assert notes.put("Ada", {"born": 1815}, expect=0) == 1
        assert notes.get_versioned("Ada") == ({"born": 1815}, 1) and notes.get_versioned("Eve") == (None, 0)


def test_every_verb_is_there_or_says_why_not(coordinators: tuple[str, ...], tmp_path: Path) -> None:
    with nokv.open(tmp_path / "data") as directory, nokv.connect(coordinators) as cluster:
        internal = {"passed", "sequence", "table_bytes", "write_if", "path"}
        names = {name for name in dir(directory) if not name.startswith("_")} - internal
        assert names - set(dir(cluster)) == set()
        for name in ABSENT:
            assert name in names
            with pytest.raises(nokv.NotSupported, match=name):
                getattr(cluster, name)()


@pytest.mark.long(ci=True)
def test_the_table_of_differences(coordinators: tuple[str, ...], tmp_path: Path) -> None:
    table = (
        (ROOT / "docs/reference/client.md")
        .read_text()
        .partition("except as this table says.\n\n")[2]
        .partition("\n\n")[0]
    )
    rows = {cells[0]: cells[1:] for cells in (row.strip("| ").split(" | ") for row in table.splitlines()[2:])}
    assert rows.keys() == {*differences.DIFFERENT, "only here"}

    def names(db: Any) -> list[set[str]]:
        family = db.family("named", create=True)
        with db.snapshot() as view, db.transaction() as txn, db.scan() as scan, db.iterator() as cursor:
            handles = [db, family, view, view.family("named"), txn, scan, cursor]
            return [{name for name in dir(handle) if not name.startswith("_")} for handle in handles]

    with (
        nokv.connect(f"file:{tmp_path}/data", shared=True) as directory,
        nokv.connect(coordinators, timeout_s=60) as cluster,
    ):

        def outcomes(experiment: Callable[[Any], object]) -> list[object]:
            return [differences.outcome(experiment, db) for db in (directory, cluster)]

        for number, experiment in enumerate(differences.SAME):
            here, there = outcomes(experiment)
            assert here == there, f"SAME[{number}]"
        for row, cases in differences.DIFFERENT.items():
            assert [outcomes(experiment) for experiment, *_ in cases] == [expected for _, *expected in cases], row
        listed = [set(re.findall(r"`(\w+)`", cell)) for cell in rows["only here"]]
        for here, there in zip(names(directory), names(cluster), strict=True):
            assert here - there <= listed[0] and there - here <= listed[1]
        cluster.drop_family("named")

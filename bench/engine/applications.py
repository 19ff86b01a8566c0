"""Compare the guide's recipes with the same programs on SQLite: python -m bench.engine.applications [--size 10]

The programs are a catalogue of 30,000 packages with two indexes, a queue of 10,000 jobs, and 300,000 readings of 100
sensors. Both stores take and return the same Python objects. Neither syncs each write: bench/harness/sqlite.py has the
settings of SQLite. Each round begins with empty stores.
"""

import contextlib
import itertools
import json
import multiprocessing
import multiprocessing.pool
import random
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any
from uuid import UUID, uuid4

import nokv
from bench.harness import contest
from bench.harness.contest import Contest, Step
from bench.harness.sqlite import Sqlite

PACKAGES, JOBS, MINUTES, SENSORS = 30_000, 10_000, 3000, 100
PAGE = 50
WORKERS = 4
LEASE_S = 300


class Nokv:
    """A program on NoKV."""

    def __init__(self, path: str, **options: Any) -> None:
        self.path = path
        self.db = nokv.open(path, **options)

    def close(self) -> None:
        self.db.close()


# -- a catalogue with indexes -----------------------------------------------------------------------------------------
@dataclass
class Package:
    name: str
    version: str
    section: str
    size: int
    depends: list[str]
    summary: str


def make_packages(count: int) -> list[Package]:
    """Return packages in random order. As in a Linux distribution, a few sections and libraries are very popular."""
    rng = random.Random(1)
    words = ["".join(rng.choices("etaoinshrdlucmfp", k=rng.randint(3, 9))) for _ in range(5000)]
    names = [f"{rng.choice(words)}-{rng.choice(words)}{number}" for number in range(count)]
    popularity = list(itertools.accumulate(1 / rank for rank in range(1, count + 1)))
    sections = words[: min(60, count)]
    packages = [
        Package(
            name,
            version=f"{rng.randrange(10)}.{rng.randrange(30)}-{rng.randrange(5)}",
            section=rng.choices(sections, cum_weights=popularity[: len(sections)])[0],
            size=rng.randrange(100_000),
            depends=sorted(set(rng.choices(names, cum_weights=popularity, k=rng.randint(1, 9)))),
            summary=" ".join(rng.choices(words, k=7)),
        )
        for name in names
    ]
    rng.shuffle(packages)
    return packages


class NokvCatalogue(Nokv):
    def __init__(self, path: str) -> None:
        super().__init__(path)
        indexes = {"section": "section", "depends": "depends"}
        self.packages = self.db.declare("packages", key="name", value=Package, indexes=indexes)
        self.sections = self.packages.index("section")
        self.dependents = self.packages.index("depends")

    def save(self, changed: list[Package]) -> None:
        self.packages.put_many({package.name: package for package in changed})

    def get(self, name: str) -> Package:
        return self.packages[name]

    def page_after(self, last: Package) -> list[Package]:
        return list(self.sections.scan(prefix=last.section, after=(last.section, last.name), limit=PAGE, keys=False))

    def count_dependents(self, library: str) -> int:
        return self.dependents.count(prefix=library)


class SqliteCatalogue(Sqlite):
    schema = """
        create table packages (name text primary key, version, section, size, depends, summary);
        create index sections on packages (section, name);
        create table dependents (library, name, primary key (library, name)) without rowid;
    """

    def save(self, changed: list[Package]) -> None:
        with self.transaction():
            for package in changed:
                name = package.name
                for (before,) in self.db.execute("select depends from packages where name = ?", (name,)).fetchall():
                    stale = [(library, name) for library in json.loads(before)]
                    self.db.executemany("delete from dependents where library = ? and name = ?", stale)
                depends = json.dumps(package.depends)
                row = name, package.version, package.section, package.size, depends, package.summary
                self.db.execute("insert or replace into packages values (?, ?, ?, ?, ?, ?)", row)
                self.db.executemany("insert into dependents values (?, ?)", [(each, name) for each in package.depends])

    def _select(self, query: str, *parameters: object) -> list[Package]:
        return [
            Package(name, version, section, size, json.loads(depends), summary)
            for name, version, section, size, depends, summary in self.db.execute(query, parameters)
        ]

    def get(self, name: str) -> Package:
        return self._select("select * from packages where name = ?", name)[0]

    def page_after(self, last: Package) -> list[Package]:
        query = "select * from packages where section = ? and name > ? order by name limit ?"
        return self._select(query, last.section, last.name, PAGE)

    def count_dependents(self, library: str) -> Any:
        return self.db.execute("select count(*) from dependents where library = ?", (library,)).fetchone()[0]


def catalogue(packages: list[Package], store: NokvCatalogue | SqliteCatalogue) -> Iterator[Step]:
    batches = [packages[start : start + 1000] for start in range(0, len(packages), 1000)]
    some, lasts = packages[:PACKAGES], packages[:1000]
    libraries = [package.depends[-1] for package in packages[:300]]
    moved = [[replace(package, section="obsolete")] for package in packages[:3000]]
    yield Step("index: load a record", len(packages), lambda: list(map(store.save, batches)))
    yield Step("index: refresh a record", len(packages), lambda: list(map(store.save, batches)))
    yield Step("index: get", len(some), lambda: [store.get(package.name) for package in some])
    yield Step(f"index: page of {PAGE}", len(lasts), lambda: list(map(store.page_after, lasts)))
    yield Step("index: count the matches", len(libraries), lambda: list(map(store.count_dependents, libraries)))
    yield Step("index: update one record", len(moved), lambda: list(map(store.save, moved)))


# -- a queue of jobs with leases --------------------------------------------------------------------------------------
class NokvQueue(Nokv):
    def __init__(self, path: str) -> None:
        super().__init__(path, shared=True)
        self.helper_pid = self.db.stats()["shared"]["holder_pid"]
        self.jobs = self.db.typed(key=(datetime, UUID), value=str)

    def add(self, job: str) -> None:
        self.jobs[datetime.now(UTC), uuid4()] = job

    def lease(self) -> tuple[Any, str] | None:
        return self.db.run(self._lease)

    def _lease(self, txn: nokv.Transaction) -> tuple[Any, str] | None:
        jobs, now = self.jobs.within(txn), datetime.now(UTC)
        for (due, job_id), job in jobs.scan(end=(now,), limit=1):
            ticket = now + timedelta(seconds=LEASE_S), job_id
            jobs.delete((due, job_id))
            jobs[ticket] = job
            return ticket, job
        return None

    def finish(self, ticket: Any) -> None:
        self.jobs.delete(ticket)


class SqliteQueue(Sqlite):
    schema = """
        create table if not exists jobs (id integer primary key, due, job);
        create index if not exists dues on jobs (due);
    """

    def add(self, job: str) -> None:
        self.db.execute("insert into jobs (due, job) values (?, ?)", (time.time(), job))

    def lease(self) -> tuple[Any, str] | None:
        update = """update jobs set due = ?1 + ?2
            where id = (select id from jobs where due < ?1 order by due limit 1) returning id, job"""
        rows = self.db.execute(update, (time.time(), LEASE_S)).fetchall()
        return rows[0] if rows else None

    def finish(self, ticket: Any) -> None:
        self.db.execute("delete from jobs where id = ?", (ticket,))


def drain(store: NokvQueue | SqliteQueue) -> list[str]:
    """Do jobs until none is due, and return them."""
    done = []
    for ticket, job in iter(store.lease, None):
        done.append(job)
        store.finish(ticket)
    return done


def work(kind: type[NokvQueue | SqliteQueue], path: str) -> list[str]:
    with contextlib.closing(kind(path)) as store:
        return drain(store)


def queue(count: int, pool: multiprocessing.pool.Pool, store: NokvQueue | SqliteQueue) -> Iterator[Step]:
    jobs = [f"resize picture {number}" for number in range(count)]

    def drain_together() -> list[str]:
        shares = pool.starmap(work, [(type(store), store.path)] * WORKERS, chunksize=1)
        return sorted(itertools.chain.from_iterable(shares))

    yield Step("queue: add a job", count, lambda: list(map(store.add, jobs)))
    yield Step("queue: do a job", count, lambda: sorted(drain(store)))
    for job in jobs:
        store.add(job)
    yield Step(f"queue: do a job, {WORKERS} processes", count, drain_together)


# -- a time series ----------------------------------------------------------------------------------------------------
Reading = tuple[str, datetime, float]


class NokvSeries(Nokv):
    def __init__(self, path: str) -> None:
        super().__init__(path)
        self.readings = self.db.typed(key=(str, datetime), value=float)

    def add(self, readings: Iterable[Reading]) -> None:
        self.readings.put_many(((sensor, at), value) for sensor, at, value in readings)

    def between(self, start: datetime, end: datetime, sensor: str) -> list[tuple[datetime, float]]:
        return [(at, value) for (_, at), value in self.readings.scan((sensor, start), (sensor, end))]

    def mean(self, sensor: str) -> float | None:
        return self.readings.summary(prefix=(sensor,)).mean


class SqliteSeries(Sqlite):
    schema = "create table readings (sensor, at, value real, primary key (sensor, at)) without rowid;"

    def add(self, readings: Iterable[Reading]) -> None:
        rows = ((sensor, int(at.timestamp()), value) for sensor, at, value in readings)
        with self.transaction():
            self.db.executemany("insert into readings values (?, ?, ?)", rows)

    def between(self, start: datetime, end: datetime, sensor: str) -> list[tuple[datetime, float]]:
        query = "select at, value from readings where sensor = ? and at >= ? and at < ?"
        rows = self.db.execute(query, (sensor, start.timestamp(), end.timestamp()))
        return [(datetime.fromtimestamp(at, UTC), value) for at, value in rows]

    def mean(self, sensor: str) -> Any:
        return self.db.execute("select avg(value) from readings where sensor = ?", (sensor,)).fetchone()[0]


def make_readings(minutes: int) -> list[list[Reading]]:
    """Return one reading of each sensor for each minute."""
    rng, first = random.Random(1), datetime(2026, 1, 1, tzinfo=UTC)
    sensors = [f"sensor-{number}" for number in rng.sample(range(10_000), SENSORS)]
    times = (first + timedelta(minutes=minute) for minute in range(minutes))
    return [[(sensor, at, rng.randrange(1000) / 10) for sensor in sensors] for at in times]


def series(batches: list[list[Reading]], store: NokvSeries | SqliteSeries) -> Iterator[Step]:
    sensors = [sensor for sensor, _, _ in batches[0]]
    _, first, _ = batches[0][0]
    first_day = partial(store.between, first, first + timedelta(days=1))
    yield Step(f"series: add a point, {SENSORS} at once", len(batches) * SENSORS, lambda: list(map(store.add, batches)))
    yield Step("series: read a day", SENSORS, lambda: list(map(first_day, sensors)))
    yield Step("series: mean of a sensor", SENSORS, lambda: [round(store.mean(sensor), 6) for sensor in sensors])


def measure(found: Contest, size: float, rounds: int) -> None:
    with multiprocessing.get_context("fork").Pool(WORKERS) as pool:  # first, so that the workers inherit no store
        found.workers = [child.pid for child in multiprocessing.active_children() if child.pid]
        packages, readings = make_packages(int(PACKAGES * size)), make_readings(int(MINUTES * size))
        for _ in range(rounds):
            found.run(partial(catalogue, packages), [NokvCatalogue, SqliteCatalogue])
            found.run(partial(queue, int(JOBS * size), pool), [NokvQueue, SqliteQueue])
            found.run(partial(series, readings), [NokvSeries, SqliteSeries])


if __name__ == "__main__":
    contest.main(__doc__, "applications", measure, rounds=3)

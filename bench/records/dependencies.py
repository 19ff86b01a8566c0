"""A graph of packages beside SQLite: python -m bench.records.dependencies [--size 10]

A periodic job opens the store, makes it equal to a list of 60,000 packages, and closes it. Other programs then ask
about the dependencies. The packages are generated, with about the sizes and the skew of a Linux distribution.
"""

import contextlib
import random
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from heapq import nlargest
from typing import Any

import pandas

import nokv
from bench.harness import contest
from bench.harness.contest import Contest, Step
from bench.harness.sqlite import Sqlite

PACKAGES = 60_000


@dataclass
class Package:
    name: str
    version: str
    section: str
    maintainer: str
    kib: int
    summary: str
    depends: list[str]


def make_packages(count: int) -> dict[str, Package]:
    """Return packages in the order of their names. Each depends on earlier ones, of which a few are very popular."""
    rng = random.Random(1)
    words = ["".join(rng.choices("etaoinshrdlu", k=rng.randint(3, 9))) for _ in range(3000)]
    names = [f"{rng.choice(words)}-{rng.choice(words)}{number}" for number in range(count)]

    def skewed(top: int) -> int:
        return int(top * rng.random() ** 4)

    def package(number: int) -> Package:
        team, needed = skewed(count // 30), range(rng.randint(0, 9))
        depends = {names[skewed(number // 10)] if number % 500 else f"absent{number}" for _ in needed}
        maintainer, summary = f"Team {team} <team{team}@example.org>", " ".join(rng.choices(words, k=7))
        return Package(names[number], "1.0-1", words[skewed(58)], maintainer, skewed(90_000), summary, sorted(depends))

    return dict(sorted((names[number], package(number)) for number in range(count)))


class NokvGraph:
    def __init__(self, path: str) -> None:
        self.db = nokv.open(path)
        indexes = {"needed_by": "depends", "maintainer": "maintainer"}
        self.packages = self.db.declare("packages", key="name", value=Package, indexes=indexes)
        self.needed_by = self.packages.index("needed_by")

    def sync(self, current: dict[str, Package]) -> tuple[int, int]:
        """Make the store equal to `current` atomically. Return the numbers of written and removed packages."""
        with self.db.transaction() as txn:
            packages = self.packages.within(txn)
            stored = dict(packages.scan(fields="version"))
            gone = [name for name in stored if name not in current]
            fresh = {name: new for name, new in current.items() if stored.get(name) != new.version}
            packages.delete_many(gone)
            packages.put_many(fresh)
        return len(fresh), len(gone)

    def get(self, name: str) -> Package | None:
        return self.packages.get(name)

    def users_of(self, name: str) -> list[str]:
        return list(self.needed_by.scan(prefix=(name,), values=False))

    def breaks(self, name: str) -> set[str]:
        return closure(name, self.users_of)

    def install_size(self, name: str) -> int:
        names = closure(name, lambda name: package.depends if (package := self.get(name)) else ())
        return sum(package.kib for package in self.packages.get_many(names) if package)

    def of_maintainer(self, maintainer: str) -> list[tuple[str, str]]:
        return list(self.packages.index("maintainer").scan(prefix=(maintainer,), fields="version"))

    def most_needed(self) -> list[tuple[str, int]]:
        counts = ((name, one.count) for name, one in self.needed_by.summary(by="depends").items())
        return nlargest(20, counts, key=lambda pair: pair[::-1])

    def sections(self) -> dict[str, int]:
        return {section: one.sum for section, one in self.packages.summary("kib", by="section").items()}

    def missing(self) -> set[str]:
        return self.needed_by.summary(by="depends").keys() - self.packages.scan(values=False)

    def frame(self) -> Any:
        return self.packages.columns("name", "version", "section", "maintainer", "kib", "summary").read_pandas()

    def close(self) -> None:
        self.db.close()


def closure(name: str, step: Callable[[str], Iterable[str]]) -> set[str]:
    seen, todo = {name}, [name]
    while todo:
        new = set(step(todo.pop())) - seen
        seen |= new
        todo += new
    return seen


class SqliteGraph(Sqlite):
    schema = """
        create table if not exists packages (
            name text primary key, version text, section text, maintainer text, kib int, summary text
        ) strict, without rowid;
        create table if not exists depends (
            name text references packages on delete cascade, target text, primary key (name, target)
        ) strict, without rowid;
        create index if not exists needed_by on depends (target);
        create index if not exists by_maintainer on packages (maintainer);
    """

    def sync(self, current: dict[str, Package]) -> tuple[int, int]:
        with self.transaction():
            stored = dict(self.db.execute("select name, version from packages"))
            stale = [(name,) for name, old in stored.items() if name not in current or current[name].version != old]
            fresh = [new for name, new in current.items() if stored.get(name) != new.version]
            self.db.executemany("delete from packages where name = ?", stale)
            insert = "insert into packages values (:name, :version, :section, :maintainer, :kib, :summary)"
            self.db.executemany(insert, map(vars, fresh))
            edges = ((new.name, target) for new in fresh for target in new.depends)
            self.db.executemany("insert into depends values (?, ?)", edges)
        return len(fresh), sum(name not in current for (name,) in stale)

    def get(self, name: str) -> Package | None:
        row = self.db.execute("select * from packages where name = ?", (name,)).fetchone()
        return row and Package(*row, self.column("select target from depends where name = ? order by 1", name))

    def users_of(self, name: str) -> list[str]:
        return self.column("select name from depends where target = ? order by 1", name)

    def breaks(self, name: str) -> set[str]:
        query = "with recursive r(n) as (select ? union select name from depends join r on target = n) select n from r"
        return set(self.column(query, name))

    def install_size(self, name: str) -> Any:
        query = """with recursive r(n) as (select ? union select target from depends join r on name = n)
            select sum(kib) from r join packages on name = n"""
        return self.column(query, name)[0]

    def of_maintainer(self, maintainer: str) -> list[tuple[str, str]]:
        query = "select name, version from packages where maintainer = ? order by 1"
        return self.db.execute(query, (maintainer,)).fetchall()

    def most_needed(self) -> list[tuple[str, int]]:
        query = "select target, count(*) from depends group by 1 order by 2 desc, 1 desc limit 20"
        return self.db.execute(query).fetchall()

    def sections(self) -> dict[str, int]:
        return dict(self.db.execute("select section, sum(kib) from packages group by 1"))

    def missing(self) -> set[str]:
        return set(self.column("select distinct target from depends except select name from packages"))

    def frame(self) -> Any:
        return pandas.read_sql("select * from packages", self.db)


class Opener:
    """Opens the same store for each run of the job."""

    def __init__(self, kind: type[NokvGraph | SqliteGraph], path: str) -> None:
        self._kind = kind
        self._path = path

    def opened(self) -> contextlib.closing[Any]:
        return contextlib.closing(self._kind(self._path))

    def sync(self, packages: dict[str, Package]) -> Any:
        with self.opened() as graph:
            return graph.sync(packages)

    def get(self, name: str) -> Any:
        with self.opened() as graph:
            return graph.get(name)

    def close(self) -> None:
        """Do nothing, because each run closes the store."""


def program(first: dict[str, Package], second: dict[str, Package], opener: Opener) -> Iterator[Step]:
    names = random.Random(1).sample(sorted(second), min(5000, len(second)))
    yield Step("first run, for each package", len(first), lambda: opener.sync(first))
    yield Step("run with updates, for each package", len(second), lambda: opener.sync(second))
    yield Step("run without changes, for each package", len(second), lambda: opener.sync(second))
    yield Step("open, get and close", 50, lambda: list(map(opener.get, names[:50])))
    with opener.opened() as graph:
        maintainers, top = [second[name].maintainer for name in names[:40]], []
        yield Step("get a package", len(names), lambda: list(map(graph.get, names)))
        yield Step("direct reverse look-up", len(names), lambda: list(map(graph.users_of, names)))
        yield Step("the 20 most needed", 1, lambda: top.extend(graph.most_needed()) or top)
        yield Step("transitive reverse look-up", 2, lambda: [graph.breaks(name) for name, _ in top[1:3]])
        yield Step("size with all dependencies", 300, lambda: list(map(graph.install_size, names[:300])))
        yield Step("packages of a maintainer", 40, lambda: list(map(graph.of_maintainer, maintainers)))
        yield Step("size of each section", 1, graph.sections)
        yield Step("dependencies that do not exist", 1, graph.missing)
        yield Step("a row into pandas", len(second), lambda: int(graph.frame().kib.sum()))


def measure(found: Contest, size: float, rounds: int) -> None:
    first = make_packages(int(PACKAGES * size))
    packages = list(first.values())
    second = {package.name: package for number, package in enumerate(packages) if number % 200}
    second |= {old.name: replace(old, version="2.0-1", depends=old.depends[1:]) for old in packages[1::25]}
    for _ in range(rounds):
        found.run(partial(program, first, second), [partial(Opener, NokvGraph), partial(Opener, SqliteGraph)])


if __name__ == "__main__":
    contest.main(__doc__, "dependencies", measure, rounds=3)

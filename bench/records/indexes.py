"""Declared indexes beside those of SQLite: python -m bench.records.indexes [--records 3000000]

Each column has NoKV's rate over SQLite's for one kind of record, directory and call. Both stores take and return the
same Python objects, and have the same indexes. The calls of SQLite are blocking in every column. With one column, the
table has the times too.
"""

import asyncio
import dataclasses
import itertools
import json
import random
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

import pydantic

import nokv
from bench.harness import contest
from bench.harness.contest import Contest, Step
from bench.harness.manual import markdown
from bench.harness.sqlite import Sqlite

SMALL_RECORDS, LARGE_RECORDS = 10_000, 3_000_000
LARGE_COLUMNS = [("dataclass", "plain", "blocking"), ("pydantic", "shared", "asyncio")]
"""A large column takes minutes, so the manual has only these two, which differ in everything."""
CALLS, BATCH, PAGE = 2000, 1000, 20
RECORDS_PER_PROJECT = 1000
FIELDS = {"id": int, "project": str, "status": str, "assignee": int, "email": str, "title": str, "labels": list[str]}
CLASSES: dict[str, Any] = {
    "dataclass": dataclasses.make_dataclass("Issue", FIELDS.items()),
    "pydantic": pydantic.create_model("Issue", **FIELDS),
}
INDEXES: dict[str, dict[str, Any]] = {
    "issues": {"board": ("project", "status"), "assignee": "assignee"},
    "reports": {"email": nokv.Index("email", unique=True)},
    "tagged": {"label": "labels"},
}
"""The three families have the same records, and differ in their indexes."""
WORDS = ["".join(random.Random(seed).choices("etaoinshrdlu", k=6)) for seed in range(1000)]


def make_issues(kind: Any, numbers: range, total: int, status: str | None = None) -> list[Any]:
    """Return some of `total` issues. The same numbers always give the same issues, except for a given `status`."""
    rng, projects = random.Random(numbers.start), max(total // RECORDS_PER_PROJECT, 1)
    issues = [
        kind(
            id=number,
            project=f"project{rng.randrange(projects)}",
            status=rng.choice(("open", "closed")),
            assignee=rng.randrange(10 * projects),
            email=f"{rng.choice(WORDS)}{number}@example.org",
            title=" ".join(rng.choices(WORDS, k=6)),
            labels=rng.sample(WORDS, 3),
        )
        for number in numbers
    ]
    for issue in issues if status else ():
        issue.status = status
    return issues


class NokvTracker:
    """Each method makes one call, whose result `each` awaits if the store is one of asyncio."""

    def __init__(self, kind: Any, runner: asyncio.Runner | None, path: str, *, shared: bool) -> None:
        self._kind = kind
        self._runner = runner
        self._listed: Callable[[Any], Any] = list if runner is None else lambda scan: scan
        self.db: Any = (nokv.connect if runner is None else nokv.connect_async)(f"file:{path}", shared=shared)
        self.views = dict(zip(INDEXES, self.each(self._declare, INDEXES), strict=True))
        self.board = self.views["issues"].index("board")
        if shared:
            self.each(lambda db: db.flush(), [self.db])  # This waits for the start of the helper.
            (stats,) = self.each(lambda db: db.stats(), [self.db])
            self.helper_pid = stats["shared"]["holder_pid"]

    def each(self, call: Callable[[Any], Any], arguments: Iterable[Any]) -> list[Any]:
        async def awaited() -> list[Any]:
            return [await call(argument) for argument in arguments]

        return list(map(call, arguments)) if self._runner is None else self._runner.run(awaited())

    def _declare(self, family: str, **more: str) -> Any:
        return self.db.declare(family, key="id", value=self._kind, indexes=INDEXES[family] | more)

    def load(self, family: str, issues: list[Any]) -> Any:
        return self.views[family].put_many({issue.id: issue for issue in issues})

    def add(self, family: str, issue: Any) -> Any:
        return self.views[family].add(issue)

    def replace(self, issue: Any) -> Any:
        return self.views["issues"].put(issue.id, issue)

    def assign(self, number: int) -> Any:
        return self.views["issues"].patch(number, assignee=-1)

    def page(self, project: str) -> Any:
        return self._listed(self.board.scan(prefix=(project, "open"), reverse=True, limit=PAGE, keys=False))

    def count(self, project: str) -> Any:
        return self.board.count(prefix=(project, "open"))

    def build(self) -> None:
        self.each(partial(self._declare, title="title"), ["reports"])

    def close(self) -> None:
        self.each(lambda db: db.close(), [self.db])


class SqliteTracker(Sqlite):
    _COLUMNS = "(id integer primary key, project text, status text, assignee int, email text, title text, labels text)"
    schema = f"""
        create table issues {_COLUMNS} strict;
        create index board on issues (project, status);
        create index assignee on issues (assignee);
        create table reports {_COLUMNS} strict;
        create unique index email on reports (email);
        create table tagged {_COLUMNS} strict;
        create table labels (label text, id int, primary key (label, id)) strict, without rowid;
    """

    def __init__(self, kind: Any, path: str) -> None:
        super().__init__(path)
        self._kind = kind

    def each(self, call: Callable[[Any], Any], arguments: Iterable[Any]) -> list[Any]:
        return list(map(call, arguments))

    @staticmethod
    def _row(one: Any) -> tuple[object, ...]:
        return one.id or None, one.project, one.status, one.assignee, one.email, one.title, json.dumps(one.labels)

    def _select(self, query: str, *parameters: object) -> list[Any]:
        return [
            self._kind(
                id=number,
                project=project,
                status=status,
                assignee=assignee,
                email=email,
                title=title,
                labels=json.loads(labels),
            )
            for number, project, status, assignee, email, title, labels in self.db.execute(query, parameters)
        ]

    def load(self, family: str, issues: list[Any]) -> None:
        with self.transaction():
            self.db.executemany(f"replace into {family} values (?, ?, ?, ?, ?, ?, ?)", map(self._row, issues))
            if family == "tagged":
                labels = ((label, issue.id) for issue in issues for label in issue.labels)
                self.db.executemany("insert into labels values (?, ?)", labels)

    def add(self, family: str, issue: Any) -> int | None:
        return self.db.execute(f"insert into {family} values (?, ?, ?, ?, ?, ?, ?)", self._row(issue)).lastrowid

    def replace(self, issue: Any) -> None:
        self.db.execute("replace into issues values (?, ?, ?, ?, ?, ?, ?)", self._row(issue))

    def assign(self, number: int) -> Any:
        return self._select("update issues set assignee = -1 where id = ? returning *", number)[0]

    def page(self, project: str) -> list[Any]:
        query = "select * from issues where project = ? and status = 'open' order by id desc limit ?"
        return self._select(query, project, PAGE)

    def count(self, project: str) -> Any:
        return self.column("select count(*) from issues where project = ? and status = 'open'", project)[0]

    def build(self) -> None:
        self.db.execute("create index title on reports (title)")


def program(kind: Any, total: int, store: NokvTracker | SqliteTracker) -> Iterator[Step]:
    def batches(end: int, status: str | None = None) -> Iterator[list[Any]]:
        for first in range(1, end + 1, BATCH):
            yield make_issues(kind, range(first, min(first + BATCH, end + 1)), total, status)

    def step(name: str, call: Callable[[Any], Any], arguments: list[Any], operations: int = 0) -> Step:
        return Step(name, operations or len(arguments), lambda: store.each(call, arguments))

    for batch in batches(total):
        for family in "issues", "reports":
            store.each(partial(store.load, family), [batch])
    # Each part of the load is a trial of its own, so that the records need not all be in memory.
    for part in itertools.batched(batches(total), 100, strict=False):
        yield step("load with an index on a list", partial(store.load, "tagged"), list(part), sum(map(len, part)))

    new = make_issues(kind, range(total + 1, total + 1 + CALLS), total)
    numbers = random.Random(1).sample(range(1, total + 1), min(CALLS, total))
    projects = [issue.project for issue in new[:500]]
    changed = [make_issues(kind, range(number, number + 1), total, "review")[0] for number in numbers]
    for issue in new:
        issue.id = 0
    yield step(f"a page of {PAGE} records", store.page, projects)
    yield step("count a prefix", store.count, projects)
    yield step("add with two indexes", partial(store.add, "issues"), new)
    yield step("add with a unique field", partial(store.add, "reports"), new)
    yield step("put with two indexes", store.replace, changed)
    yield step("patch an indexed field", store.assign, numbers)
    for batch in batches(min(total, 100_000), "open"):
        store.each(partial(store.load, "issues"), [batch])
    yield step("count a prefix after a rewrite", store.count, projects)
    yield Step("build an index", total + CALLS, store.build)


def main() -> None:
    parser = contest.command_line(__doc__, rounds=3)
    parser.add_argument("--records", type=int, default=SMALL_RECORDS, help="the number of records in each family")
    choices = {"classes": list(CLASSES), "directories": ["plain", "shared"], "calls": ["blocking", "asyncio"]}
    for name, values in choices.items():
        parser.add_argument(f"--{name}", nargs="+", choices=values, default=values, help="measure only these")
    arguments = parser.parse_args()
    if arguments.publish and arguments.records not in (SMALL_RECORDS, LARGE_RECORDS):
        parser.error(f"the manual has tables only for {SMALL_RECORDS} and {LARGE_RECORDS} records")
    is_large = arguments.publish and arguments.records == LARGE_RECORDS
    chosen = itertools.product(arguments.classes, arguments.directories, arguments.calls)

    columns = {}
    with asyncio.Runner() as runner:
        for name, directory, calls in LARGE_COLUMNS if is_large else chosen:
            found = Contest(["NoKV", "SQLite"], processor_time=arguments.processor_time)
            kind = CLASSES[name]
            ours = partial(NokvTracker, kind, runner if calls == "asyncio" else None, shared=directory == "shared")
            for _ in range(arguments.rounds):
                found.run(partial(program, kind, arguments.records), [ours, partial(SqliteTracker, kind)])
            columns[f"{name}, {directory}, {calls}"] = found.ratios()
    rows = [[step, *(f"{ratios[step]:.2f}" for ratios in columns.values())] for step in found.ratios()]
    table = found.table() if len(columns) == 1 else markdown(["NoKV's rate over SQLite's", *columns], rows)
    contest.report(table, "indexes-large" if is_large else "indexes", arguments)


if __name__ == "__main__":
    main()

"""The records of an issue tracker, and the helpers that let one test work with blocking and asyncio handles."""

import contextlib
import enum
import json
from dataclasses import dataclass, field
from datetime import datetime, timedelta

import nokv
from nokv._ext.typed.rows import encode_int
from nokv.api.schema.driving import listed, resolved

__all__ = [
    "INDEXES",
    "START",
    "Issue",
    "Status",
    "declare",
    "declare_issues",
    "entered",
    "fill",
    "issue",
    "listed",
    "resolved",
    "write_as_is",
]

START = datetime(2026, 1, 1)


class Status(enum.Enum):
    OPEN = "open"
    CLOSED = "closed"


@dataclass
class Issue:
    id: int
    project: str
    title: str
    updated: datetime
    status: Status = Status.OPEN
    assignee: int | None = None
    points: int = 1
    labels: list[str] = field(default_factory=list)


INDEXES = {
    "board": ("project", "status", "updated"),
    "label": "labels",
    "assignee": "assignee",
    "title": nokv.Index("project", "title", unique=True, casefold=True),
}


def issue(number, project="web", **fields):
    return Issue(number, project, **{"title": f"Issue {number}", "updated": START + timedelta(days=number), **fields})


async def declare_issues(db, indexes=INDEXES):
    return await resolved(db.declare("issues", key="id", value=Issue, indexes=indexes))


def declare(db):
    return db.declare("issues", key="id", value=Issue, indexes=INDEXES)


def fill(db):
    records = {n: issue(n, "web" if n % 2 else "app", labels=["a", "b"][: n % 3]) for n in range(1, 13)}
    declare(db).put_many(records)


async def write_as_is(db, changes, **options):
    """Change fields of stored issues past their indexes. None deletes one."""
    family = await resolved(db.family("issues"))
    async with entered(db.transaction()) as txn:
        txn._write_as_is()
        for number, fields in changes.items():
            key = encode_int(number)
            if fields is None:
                txn.delete(key, family=family)
            else:
                record = json.loads(await resolved(txn.get(key, family=family)))
                txn.put(key, json.dumps(record | fields).encode(), family=family, **options)


@contextlib.asynccontextmanager
async def entered(block):
    """Enter a transaction, a batch or a snapshot."""
    if hasattr(block, "__aenter__"):
        async with block as handle:
            yield handle
    else:
        with block as handle:
            yield handle

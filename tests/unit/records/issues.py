"""The records of an issue tracker, and the helpers that let one test work with blocking and asyncio handles."""

import contextlib
import enum
from dataclasses import dataclass, field
from datetime import datetime, timedelta

import nokv
from nokv.api.schema.driving import listed, resolved

__all__ = ["INDEXES", "START", "Issue", "Status", "declare_issues", "entered", "issue", "listed", "resolved"]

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


@contextlib.asynccontextmanager
async def entered(block):
    """Enter a transaction, a batch or a snapshot."""
    if hasattr(block, "__aenter__"):
        async with block as handle:
            yield handle
    else:
        with block as handle:
            yield handle

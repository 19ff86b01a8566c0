"""Writes Raft's state transitions into a page: `python -m tests.unit.cluster.raft.state_tables FILE`."""

import enum
import sys
from collections.abc import Mapping
from pathlib import Path

from nokv.cluster.raft.progress import PROGRESS_TRANSITIONS
from nokv.cluster.raft.quiet import QUIET_TRANSITIONS
from nokv.cluster.raft.types import ROLE_TRANSITIONS

_BEGIN, _END = "<!-- states: begin -->", "<!-- states: end -->"


def _table[S: enum.Enum](transitions: Mapping[tuple[S, S], str]) -> str:
    rows = [f"| `{before.name}` | `{after.name}` | {cause} |" for (before, after), cause in transitions.items()]
    return "\n".join(["| from | to | cause |", "|---|---|---|", *rows])


def with_tables(page: str) -> str:
    """Return `page` with new tables between its two markers. Raises ValueError if it has no markers."""
    before, rest = page.split(_BEGIN)
    after = rest.split(_END)[1]
    parts = [
        _BEGIN,
        "A member's role:",
        _table(ROLE_TRANSITIONS),
        "How the leader replicates its log to a member:",
        _table(PROGRESS_TRANSITIONS),
        "Whether a member is quiet:",
        _table(QUIET_TRANSITIONS),
        _END,
    ]
    return before + "\n\n".join(parts) + after


if __name__ == "__main__":
    path = Path(sys.argv[1])
    path.write_text(with_tables(path.read_text(encoding="utf-8")), encoding="utf-8")

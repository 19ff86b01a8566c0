"""The tables of states in docs/internals/raft.md match the transitions that the code enforces."""

from pathlib import Path

import pytest

from nokv.cluster.raft.progress import Inflights, Progress
from nokv.errors import InvariantError
from tests.unit.cluster.raft.state_tables import with_tables

PAGE = Path(__file__).parents[4] / "docs/internals/raft.md"


def test_the_page_is_fresh() -> None:
    page = PAGE.read_text(encoding="utf-8")
    assert with_tables(page) == page, "run: python -m tests.unit.cluster.raft.state_tables docs/internals/raft.md"


def test_a_transition_that_is_not_in_the_table_is_refused() -> None:
    progress = Progress(match=0, next=1, inflights=Inflights(1, 1))
    progress.become_snapshot(5)
    with pytest.raises(InvariantError, match="SNAPSHOT to REPLICATE"):
        progress.become_replicate()

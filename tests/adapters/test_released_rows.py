"""The adapters read the rows that release 0.9.0 wrote, and continue them."""

import operator
from pathlib import Path
from typing import Annotated, TypedDict

import numpy
import pytest
import zarr
from langgraph.graph import START, StateGraph
from langgraph.types import Command, interrupt

import nokv
from nokv.compat.langgraph import NoKVSaver
from nokv.compat.zarr import NoKVStore
from tests.support.archives import extract


class State(TypedDict):
    log: Annotated[list[str], operator.add]


def graph_on(db):
    """Return a graph with two parallel nodes, of which one waits for an approval."""
    builder = StateGraph(State)
    builder.add_node("draft", lambda state: {"log": ["drafted"]})
    builder.add_node("review", lambda state: {"log": [interrupt("approve?")]})
    builder.add_edge(START, "draft")
    builder.add_edge(START, "review")
    return builder.compile(checkpointer=NoKVSaver(db))


@pytest.fixture
def db(tmp_path):
    extract(Path(__file__).parents[1] / "data/released/61831c5a/records.tar.xz", tmp_path)
    with nokv.open(tmp_path / "records") as db:
        yield db


def test_a_zarr_array_whose_chunks_have_several_pieces(db):
    scans = zarr.open_array(NoKVStore(db), path="scans")
    assert numpy.array_equal(scans[:], (numpy.arange(2 * 400 * 400) % 251).reshape(2, 400, 400))


def test_a_conversation_with_pending_writes_is_resumed(db):
    graph, config = graph_on(db), {"configurable": {"thread_id": "ada"}}
    assert graph.get_state(config).next == ("review",)
    first_turn = ["first", "drafted", "yes"]
    assert graph.invoke(Command(resume="no"), config) == {"log": [*first_turn, "second", "drafted", "no"]}

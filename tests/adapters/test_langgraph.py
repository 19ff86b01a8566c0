"""LangGraph's own conformance suite, which comes from its package, and real graphs on each kind of store."""

import os
import random
import subprocess
import sys
import uuid
from contextlib import ExitStack
from typing import Annotated, TypedDict

import pytest
from langgraph.channels.delta import DeltaChannel
from langgraph.checkpoint.base import BaseCheckpointSaver, empty_checkpoint
from langgraph.checkpoint.conformance import checkpointer_test, validate
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, StateGraph

import nokv
from nokv.compat.langgraph import NoKVSaver
from nokv.local.cluster import LocalCluster
from tests.adapters import graph
from tests.e2e.helpers.commands import ok
from tests.support.waiting import until


async def test_the_conformance_suite(db):
    @checkpointer_test(name="NoKVSaver")
    async def saver():
        yield NoKVSaver(db, f"suite-{uuid.uuid4()}")

    report = await validate(saver)
    assert report.passed_all_base(), [failure for result in report.results.values() for failure in result.failures]
    assert sum(result.tests_passed for result in report.results.values()) >= 58


async def test_a_graph_runs_with_either_interface_and_goes_back_in_time(db):
    counting, whole = graph.build(NoKVSaver(db)), {"done": list(range(graph.STEPS))}
    blocking, concurrent = ({"configurable": {"thread_id": thread}} for thread in (7, uuid.uuid4()))
    assert counting.invoke({"done": []}, blocking) == whole
    assert await counting.ainvoke({"done": []}, concurrent) == whole
    history = [state async for state in counting.aget_state_history(concurrent, limit=5)]
    assert [len(state.values["done"]) for state in history] == [9, 8, 7, 6, 5]
    assert counting.invoke(None, history[-1].config) == whole
    counting.checkpointer.delete_thread(7)
    assert not counting.get_state(blocking).values and counting.get_state(concurrent).values == whole


def test_a_state_may_be_larger_than_the_longest_value_of_a_transaction(db):
    saver, checkpoint = NoKVSaver(db), empty_checkpoint()
    checkpoint["channel_values"] = {"document": os.urandom(20 << 20)}
    config = saver.put({"configurable": {"thread_id": "t"}}, checkpoint, {}, {})
    assert saver.get(config)["channel_values"] == checkpoint["channel_values"]


def extend(items, batches):
    return [*items, *(item for batch in batches for item in batch)]


class Log(TypedDict):
    log: Annotated[list, DeltaChannel(extend)]
    notes: Annotated[list, DeltaChannel(extend)]


def parallel(saver, names="abcdefgh"):
    """Return a graph whose nodes run in one step, and append their names to a DeltaChannel."""
    builder = StateGraph(Log)
    for name in names:
        builder.add_node(name, lambda _state, name=name: {"log": [name]})
        builder.add_edge(START, name)
    return builder.compile(checkpointer=saver)


THREAD = {"configurable": {"thread_id": "ada", "checkpoint_ns": ""}}


async def test_writes_come_back_in_the_order_in_which_the_graph_applied_them(db):
    logging = parallel(NoKVSaver(db))
    assert logging.invoke({"log": []}, THREAD)["log"] == list("abcdefgh")
    assert (
        logging.get_state(THREAD).values["log"] == (await logging.aget_state(THREAD)).values["log"] == list("abcdefgh")
    )
    step = logging.checkpointer.get_tuple(logging.checkpointer.get_tuple(THREAD).parent_config)
    assert [value for _, channel, value in step.pending_writes if channel == "log"] == [[name] for name in "abcdefgh"]


def test_a_thread_of_another_checkpointer_continues_and_forks(tmp_path):
    parallel(old := InMemorySaver(), "a").invoke({"log": ["first"]}, THREAD)
    with nokv.open(tmp_path) as db:
        new = NoKVSaver(db)
        for saved in reversed(list(old.list(THREAD))):
            config = new.put(saved.parent_config or THREAD, saved.checkpoint, saved.metadata, {})
            for task_id in {task_id for task_id, _, _ in saved.pending_writes}:
                new.put_writes(config, [write[1:] for write in saved.pending_writes if write[0] == task_id], task_id)
        assert new.get(THREAD) == old.get(THREAD)
        logging = parallel(new, "a")
        assert logging.invoke({"log": ["second"], "notes": [1]}, THREAD)["log"] == ["first", "a", "second", "a"]
        assert logging.invoke({"log": ["fork"]}, config)["log"] == ["first", "a", "fork", "a"]
        assert logging.invoke({"notes": [2]}, THREAD) == {"log": ["first", "a", "fork", "a", "a"], "notes": [2]}
        assert max(new.get_next_version(None, None), *new.get(THREAD)["channel_versions"].values()) > 1


@pytest.mark.parametrize("seed", range(3))
def test_the_history_of_a_channel_is_that_of_the_base_class(tmp_path, seed):
    rng, configs = random.Random(seed), []
    with nokv.open(tmp_path) as db:
        saver = NoKVSaver(db)
        for neighbour in ({"thread_id": "ada", "checkpoint_ns": "inner"}, {"thread_id": "ad"}, {"thread_id": "adam"}):
            saver.put({"configurable": neighbour}, empty_checkpoint(), {}, {})
        for number in range(40):  # The ids rise, except where a clock has gone back.
            checkpoint = empty_checkpoint() | {"id": f"{number + rng.choice([9, 9, 9, 0]):03}-{number}"}
            checkpoint["channel_values"] = {name: rng.randbytes(200_000) for name in "ab" if rng.random() < 0.1}
            configs.append(saver.put(rng.choice(configs[-3:] or [THREAD]), checkpoint, {}, {}))
            for task in range(rng.randrange(3)):
                writes = [(rng.choice("abc"), rng.random()) for _ in range(2)]
                saver.put_writes(configs[-1], writes, str(rng.random()), f"path {task}")
        missing = {"configurable": THREAD["configurable"] | {"checkpoint_id": "020"}}
        for config in (THREAD, missing, *configs[::3]):
            wanted = BaseCheckpointSaver.get_delta_channel_history(saver, config=config, channels=["a", "b"])
            assert saver.get_delta_channel_history(config=config, channels=["a", "b"]) == wanted, f"seed {seed}"


def test_a_turn_sends_no_requests_for_each_earlier_one(nokv_cluster):
    with nokv.connect(nokv_cluster(stores=1).coordinators, timeout_s=60) as db:
        logging, requests = parallel(NoKVSaver(db), "a"), []
        for _ in range(20):
            logging.invoke({"log": ["Hi"]}, THREAD)
            before = db.stats()["attempts"]
            logging.get_state(THREAD)
            requests.append(db.stats()["attempts"] - before)
    assert min(requests[-3:]) <= 2 * requests[1]


def run_four(target: str, first_step: int, killed_at: int | None) -> None:
    """Run four threads in four processes. Each must begin at `first_step`, and is killed in the step `killed_at`."""
    with ExitStack() as stack:
        commands = [[sys.executable, "-P", graph.__file__, target, f"thread-{number}"] for number in range(4)]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
        workers = [stack.enter_context(subprocess.Popen(command, **pipes)) for command in commands]
        for step in range(first_step, graph.STEPS):
            assert [worker.stdout.readline() for worker in workers] == [f"{step}\n"] * 4
            if step == killed_at:
                for worker in workers:
                    worker.kill()
                return
            for worker in workers:
                worker.stdin.write("\n")
        assert [worker.stdout.read() for worker in workers] == [f"{list(range(graph.STEPS))}\n"] * 4


def test_four_processes_resume_after_a_kill_and_after_a_promotion(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run_four("data", 0, killed_at=3)
    run_four("data", 3, killed_at=6)
    until(lambda: nokv.open("data").close() or True, "the killed processes have left", retry_on=nokv.Locked)
    try:
        ok("migrate", "run", "--db", "data", "--keep")
        run_four(LocalCluster.load("data.cluster").coordinator_addresses[0], 6, killed_at=None)
    finally:
        ok("cluster", "down", "--db", "data.cluster")

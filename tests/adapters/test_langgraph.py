"""LangGraph's own conformance suite, which comes from its package, and real graphs on each kind of store."""

from __future__ import annotations

import os
import subprocess
import sys
import uuid
from contextlib import ExitStack

from langgraph.checkpoint.base import empty_checkpoint
from langgraph.checkpoint.conformance import checkpointer_test, validate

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

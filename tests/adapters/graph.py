"""A program that runs one thread of a graph to its end: `python graph.py TARGET THREAD`.

After each step it prints the step's number and waits for a line, so that a test can kill it at a known place.
"""

import operator
import sys
from typing import Annotated, TypedDict

from langgraph.graph import END, START, StateGraph

import nokv
from nokv.compat.langgraph import NoKVSaver

STEPS = 9


class State(TypedDict):
    done: Annotated[list[int], operator.add]


def build(saver, before_step=lambda number: None):
    def step(state: State) -> State:
        before_step(len(state["done"]))
        return {"done": [len(state["done"])]}

    builder = StateGraph(State)
    builder.add_node("step", step)
    builder.add_edge(START, "step")
    builder.add_conditional_edges("step", lambda state: END if len(state["done"]) == STEPS else "step")
    return builder.compile(checkpointer=saver)


def announce(number: int) -> None:
    print(number, flush=True)
    sys.stdin.readline()


if __name__ == "__main__":
    target, thread = sys.argv[1:]
    with nokv.connect(target, timeout_s=60) if ":" in target else nokv.open(target, shared=True) as db:
        graph, config = build(NoKVSaver(db), announce), {"configurable": {"thread_id": thread}}
        is_new = not graph.get_state(config).values
        print(graph.invoke({"done": []} if is_new else None, config, durability="sync")["done"])

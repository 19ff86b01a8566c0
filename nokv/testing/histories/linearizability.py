"""Checks linearizability: whether each operation can be placed at one instant between its call and its return.

This is Wing and Gong's search, with Lowe's cache of the (operations done, state) pairs already tried ("Testing for
linearizability", 2017). An operation whose outcome is unknown has no return. It may happen at any time after its call,
or never.

    history = [Operation(call=1, ret=4, argument=("put", 5), result=1), ...]
    find_violation(history, register_step, initial_state)      # None, or a short explanation
"""

import itertools
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from typing import Any


@dataclass(slots=True)
class Operation:
    """One operation of a history. Its times are arbitrary integers.

    `ret` is None if the operation was never acknowledged. Its result may still be known by other means.
    """

    call: int
    argument: Any
    ret: int | None = None
    result: Any = None
    process: int = 0


Step = Callable[[Hashable, Any, Any, bool], "tuple[bool, Hashable]"]
"""A model: step(state, argument, result, known) returns (possible, next state). `known` says if `result` is known."""


def register_step(state: Hashable, argument: Any, result: Any, known: bool) -> tuple[bool, Hashable]:
    """Apply one operation to the model of a register. Return whether its result is possible, and the new state.

    The arguments are ("put", value), ("delete",) and ("get",). The state and the result of a get are the value, or None
    if there is none.
    """
    kind, *operands = argument
    if kind == "get":
        return result == state, state
    return True, operands[0] if kind == "put" else None


def versioned_register_step(state: Hashable, argument: Any, result: Any, known: bool) -> tuple[bool, Hashable]:
    """Like `register_step`, for a register with versions. A put returns the new version, and a get (value, version)."""
    assert isinstance(state, tuple)
    kind, *operands = argument
    if kind == "get":
        return result == state, state
    _, old_version = state
    version = old_version + 1
    return (not known or result == version), (operands[0], version)


@dataclass(slots=True)
class Stuck:
    """A failed search. No order explains the operations that were called before operation `number` returned."""

    number: int
    """The index in the history of the earliest such operation, or -1 if there is no single one."""
    placed: int
    """The largest number of operations that any attempt has placed."""


class _Node:
    """A call or a return in a doubly linked list, in order of time."""

    __slots__ = ("match", "next", "number", "place", "previous")

    def __init__(self, number: int) -> None:
        self.number = number
        self.place = 0  # its initial position in the list
        self.match: _Node | None = None  # for a call, the node of its return
        self.next: _Node | None = None
        self.previous: _Node | None = None


class _Done:
    """The set of operations that are placed, in a compact form.

    Operations that returned are placed roughly in the order of their calls. Only the end of that order is stored, so
    the set is no larger for a long history than for a short one.
    """

    __slots__ = ("bits", "first", "open_bits", "ranks")

    def __init__(self, history: Sequence[Operation]) -> None:
        order = sorted(range(len(history)), key=lambda number: history[number].call)
        self.ranks = [0] * len(history)  # operations without a return have negative ranks, from -1
        known = unknown = 0
        for number in order:
            if history[number].ret is None:
                unknown += 1
                self.ranks[number] = -unknown
            else:
                self.ranks[number] = known
                known += 1
        self.first = 0  # all operations of a lower rank are placed
        self.bits = 0  # the placed operations from rank `first` on
        self.open_bits = 0  # the placed operations that have no return

    def with_(self, number: int) -> tuple[int, int, int]:
        """Return (`first`, `bits`, `open_bits`) for the set with this operation added."""
        rank = self.ranks[number]
        if rank < 0:
            return self.first, self.bits, self.open_bits | (1 << -rank)
        bits = self.bits | (1 << (rank - self.first))
        if not bits & 1:
            return self.first, bits, self.open_bits
        full = ((bits + 1) & ~bits).bit_length() - 1  # the number of trailing one bits
        return self.first + full, bits >> full, self.open_bits


def find_violation(history: Sequence[Operation], step: Step, initial: Hashable) -> str | None:
    """Return None if the history is linearizable, and a short explanation otherwise.

    The search is exponential in the worst case, but fast if only a few calls overlap.
    """
    stuck = search(history, step, initial)
    if stuck is None:
        return None
    blocked = f"; no place for {history[stuck.number]}" if stuck.number >= 0 else ""
    return f"not linearizable after {stuck.placed} of {len(history)} operations{blocked}"


def search(history: Sequence[Operation], step: Step, initial: Hashable) -> Stuck | None:
    """Search for a valid order. Return None if there is one, and otherwise where the search got stuck."""
    head = _Node(-1)
    head.next = _link(history)
    if head.next is not None:
        head.next.previous = head
    state = initial
    done = _Done(history)
    # For each placed operation: its call, and the state and the placed set before it.
    stack: list[tuple[_Node, Hashable, tuple[int, int, int]]] = []
    seen: set[tuple[tuple[int, int, int], Hashable]] = set()
    missing = sum(operation.ret is not None for operation in history)  # those that have returned, and are not placed
    deepest = 0
    furthest: _Node | None = None
    entry = head.next
    while missing:
        if entry is not None and entry.match is not None:  # a call: try to place its operation next
            operation = history[entry.number]
            returned = operation.ret is not None
            known = returned or operation.result is not None
            possible, after = step(state, operation.argument, operation.result, known)
            placed = done.with_(entry.number) if possible else None
            if placed is not None and (placed, after) not in seen:
                seen.add((placed, after))
                stack.append((entry, state, (done.first, done.bits, done.open_bits)))
                state = after
                done.first, done.bits, done.open_bits = placed
                missing -= returned
                deepest = max(deepest, len(stack))
                _lift(entry)
                entry = head.next
            else:
                entry = entry.next
            continue
        # We reached the end, or a return whose call could not be placed. The last choice was wrong, so undo it.
        if entry is not None and (furthest is None or entry.place > furthest.place):
            furthest = entry
        if not stack:
            return Stuck(-1 if furthest is None else furthest.number, deepest)
        entry, state, placed_before = stack.pop()
        done.first, done.bits, done.open_bits = placed_before
        missing += history[entry.number].ret is not None
        _unlift(entry)
        entry = entry.next
    return None


def _link(history: Sequence[Operation]) -> _Node | None:
    """Link the calls and returns in order of time, and return the first node."""
    events: list[tuple[float, int, int, _Node]] = []
    for number, operation in enumerate(history):
        call, ret = _Node(number), _Node(number)
        call.match = ret
        # At equal times calls come first: the operations then overlap, which allows more orders.
        events.append((operation.call, 0, number, call))
        events.append((float("inf") if operation.ret is None else operation.ret, 1, number, ret))
    events.sort(key=lambda event: event[:3])
    nodes = [node for _, _, _, node in events]
    for place, node in enumerate(nodes):
        node.place = place
    for left, right in itertools.pairwise(nodes):
        left.next, right.previous = right, left
    return nodes[0] if nodes else None


def _lift(entry: _Node) -> None:
    """Take a call and its return out of the list. They keep their own links, as in Knuth's dancing links."""
    for node in (entry, entry.match):
        assert node is not None and node.previous is not None
        node.previous.next = node.next
        if node.next is not None:
            node.next.previous = node.previous


def _unlift(entry: _Node) -> None:
    """Undo the latest `_lift`."""
    for node in (entry.match, entry):
        assert node is not None and node.previous is not None
        node.previous.next = node
        if node.next is not None:
            node.next.previous = node

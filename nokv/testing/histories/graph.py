"""Finds a short cycle in a directed graph. Pure."""

from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from itertools import count

STARTS_MAX = 64
"""Maximum number of nodes from which a short cycle is searched."""


def cycle(edges: Sequence[Mapping[int, object]]) -> list[int] | None:
    """Return the nodes of a cycle in order, preferring a short one, or None if the graph has no cycle."""
    component = _on_cycles(edges)
    cycles = (_shortest(edges, component, start) for start in sorted(component)[:STARTS_MAX])
    return min(filter(None, cycles), key=len, default=None)


def _on_cycles(edges: Sequence[Mapping[int, object]]) -> set[int]:
    """Return a strongly connected component with more than one node, or an empty set if there is none.

    If there are several, the one with the smallest node is returned. This is Tarjan's algorithm, without recursion.
    """
    order = [0] * len(edges)  # counts the nodes as they are reached; 0 before that
    low = [0] * len(edges)  # the lowest order on the stack that each node is known to reach
    stack: list[int] = []  # the reached nodes whose component is not complete yet
    positions: dict[int, int] = {}  # of the nodes in the stack
    work: list[tuple[int, Iterator[int]]] = []  # the path from the root, with each node's remaining edges
    counter = count(1)
    best: set[int] = set()

    def reach(node: int) -> None:
        order[node] = low[node] = next(counter)
        positions[node] = len(stack)
        stack.append(node)
        work.append((node, iter(edges[node])))

    for root in range(len(edges)):
        if not order[root]:
            reach(root)
        while work:
            node, following = work[-1]
            for other in following:
                if not order[other]:
                    reach(other)
                    break
                if other in positions:
                    low[node] = min(low[node], order[other])
            else:  # All edges of the node have been followed.
                work.pop()
                if work:
                    parent, _ = work[-1]
                    low[parent] = min(low[parent], low[node])
                if low[node] == order[node]:  # It reaches no earlier node, so it forms a component with those above it.
                    members = stack[positions[node] :]
                    del stack[positions[node] :]
                    for member in members:
                        del positions[member]
                    if len(members) > 1 and (not best or min(members) < min(best)):
                        best = set(members)
    return best


def _shortest(edges: Sequence[Mapping[int, object]], allowed: set[int], start: int) -> list[int] | None:
    """Return the shortest cycle through `start` that uses only the nodes in `allowed`, or None."""
    before: dict[int, int] = {}
    queue = deque([start])
    while queue:
        node = queue.popleft()
        for other in edges[node]:
            if other == start:
                path = [node]
                while path[-1] != start:
                    path.append(before[path[-1]])
                return path[::-1]
            if other in allowed and other not in before:
                before[other] = node
                queue.append(other)
    return None

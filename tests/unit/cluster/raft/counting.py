"""Counts the messages of a Raft cluster."""

from typing import Any

from nokv.cluster.raft import Message


def count(cluster: Any, act: Any) -> int:
    """Call `act`, and return the number of messages that the members exchange until they are idle."""
    seen: list[Message] = []
    act()
    for _ in range(100):
        cluster.collect()
        if not cluster.queue:
            return len(seen)
        cluster.deliver(lambda message: seen.append(message) is None)
    raise AssertionError("they never end")

"""The subscriptions of this gateway's clients. Pure.

A topic is one letter for its kind, and then a name. Only the event loop changes the tables. Commands on other threads
read them, and copy a table before they walk over it.
"""

from collections.abc import Iterable
from typing import Protocol

from nokv._ext.redis.replies import Push
from nokv._ext.redis.text import matches

CHANNEL, PATTERN, SHARD = b"c", b"p", b"s"


class Listener(Protocol):
    def push(self, message: Push) -> None: ...


def matching(patterns: Iterable[bytes], topic: bytes) -> list[bytes]:
    """Return those of the pattern topics that match this topic."""
    return [pattern for pattern in patterns if matches(pattern[1:], topic[1:])] if topic[:1] == CHANNEL else []


class Subscriptions:
    def __init__(self) -> None:
        self.listeners: dict[bytes, dict[Listener, None]] = {}
        self._patterns: dict[bytes, None] = {}

    def add(self, topic: bytes, listener: Listener) -> None:
        self.listeners.setdefault(topic, {})[listener] = None
        if topic[:1] == PATTERN:
            self._patterns[topic] = None

    def remove(self, topic: bytes, listener: Listener) -> None:
        del self.listeners[topic][listener]
        if not self.listeners[topic]:
            del self.listeners[topic]
            self._patterns.pop(topic, None)

    def count(self, topic: bytes) -> int:
        return len(self.listeners.get(topic, ()))

    def receivers(self, topic: bytes) -> int:
        return sum(map(self.count, [topic, *matching(list(self._patterns), topic)]))

    def deliver(self, topic: bytes, payload: bytes) -> None:
        for listener in list(self.listeners.get(topic, ())):
            listener.push(Push([b"smessage" if topic[:1] == SHARD else b"message", topic[1:], payload]))
        for pattern in matching(self._patterns, topic):
            for listener in list(self.listeners.get(pattern, ())):
                listener.push(Push([b"pmessage", pattern[1:], topic[1:], payload]))

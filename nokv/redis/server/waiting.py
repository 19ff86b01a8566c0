"""Clients that wait in a blocking command. Their command runs again when one of its keys has changed.

Of the clients that wait for a list or a sorted set, only the first is woken. When it leaves, the next one is.
"""

from __future__ import annotations

import asyncio
import time

from nokv._ext.redis.replies import NULL_ARRAY
from nokv.errors import Indeterminate, RetryError, Unavailable
from nokv.redis.core.call import Blocked, Call, Reply, Request
from nokv.redis.core.client import Client, DbKey
from nokv.redis.server.database import Database, Job
from nokv.redis.storage.layout import STREAM


class Waiting:
    def __init__(self, loop: asyncio.AbstractEventLoop, database: Database) -> None:
        self.loop = loop
        self.database = database
        self.queues: dict[DbKey, dict[int, dict[Wait, None]]] = {}  # by the type of value that they wait for
        self.polled: dict[DbKey, bytes | None] = {}
        """On a cluster: the head of each key when its queue was last woken."""
        self._changed: dict[DbKey, None] = {}
        self._waking = False

    def join(self, wait: Wait) -> None:
        for place in wait.places:
            self.queues.setdefault(place, {}).setdefault(wait.kind, {})[wait] = None
            self.polled.pop(place, None)

    def leave(self, wait: Wait) -> None:
        for place in wait.places:
            del self.queues[place][wait.kind][wait]
            if not any(self.queues[place].values()):
                del self.queues[place]
                self.polled.pop(place, None)
        if wait.kind != STREAM:
            self.wake(wait.places)

    def wake(self, places: list[DbKey]) -> None:
        """Retry the commands that wait for these keys. In a directory they run at once, and may call this again."""
        self._changed.update(dict.fromkeys(places))
        if self._waking:
            return
        self._waking = True
        try:
            while self._changed:
                changed, self._changed = self._changed, {}
                for place in changed:
                    for kind, queue in list(self.queues.get(place, {}).items()):
                        for wait in list(queue) if kind == STREAM or not queue else [next(iter(queue))]:
                            wait.retry()
        finally:
            self._waking = False


class Wait:
    def __init__(self, waiting: Waiting, client: Client, request: Request, blocked: Blocked) -> None:
        self._waiting = waiting
        self._client = client
        self._command, words = request
        self._words = [*words[: len(words) - len(blocked.last_words)], *blocked.last_words]
        self.places = [(client.db, key) for key in dict.fromkeys(blocked.keys)]
        self.kind = blocked.kind
        self._running = self._woken = False
        self._last_reply: Reply = None  # once it is set, the command does not run again
        self._timeout_reply = blocked.timeout_reply
        self._deadline_s = time.monotonic() + blocked.timeout_ms / 1000
        self._timer = waiting.loop.call_later(blocked.timeout_ms / 1000, self._time_out) if blocked.timeout_ms else None
        waiting.join(self)

    def _time_out(self) -> None:
        if (left_s := self._deadline_s - time.monotonic()) > 0:  # the loop's clock is coarse and may lag
            self._timer = self._waiting.loop.call_later(left_s + 0.001, self._time_out)
        else:
            self.end()

    def retry(self) -> None:
        self._woken = self._running
        if not self._running and self._last_reply is None:
            self._running = True
            keys = [key for _, key in self.places]
            # No other client may come first, so this job holds its keys while it waits for the disk.
            job = Job(self._run, self._client.db, self._command.writes, keys, self._done, loads_left=0)
            job.may_run_beside = self._client.tracking is None  # An invalidation must not overtake the reply.
            self._waiting.database.submit(job)

    def end(self, reply: Reply = None) -> None:
        """Stop waiting. An attempt that is under way may have taken an element, so its result counts first."""
        if self._last_reply is None:
            self._last_reply = self._timeout_reply if reply is None else reply
            if not self._running:
                self._finish(self._last_reply)

    def _run(self, call: Call) -> Reply:
        if self._last_reply is not None:
            return self._last_reply
        call.client = self._client
        call.protocol, call.may_block, call.was_blocked = self._client.output.protocol, True, True
        return call.attempt(self._command, self._words)

    def _done(self, result: Reply, _db: int) -> None:
        self._running = False
        nothing_done = isinstance(result, Unavailable | RetryError) and not isinstance(result, Indeterminate)
        if not nothing_done and not isinstance(result, Blocked):
            self._finish(result)
        elif self._last_reply is not None:
            self._finish(self._last_reply)
        elif nothing_done:
            if self._client.server.state.has_peers:
                self._waiting.join(self)  # it keeps its place, and the next poll wakes it
            else:
                self._finish(result)
        elif self._woken:
            self.retry()

    def _finish(self, reply: Reply) -> None:
        self._last_reply = NULL_ARRAY
        if self._timer is not None:
            self._timer.cancel()
        self._client.unblock(reply)
        self._waiting.leave(self)

"""Clients that wait in a blocking command. Their command runs again when one of its keys has changed.

Of the clients that wait for a list or a sorted set, only the first is woken. When it leaves, the next one is. So they
are served in the order of their arrival, as in Redis. All clients of a stream are woken, because a read leaves the
message for the others.
"""

import asyncio
import time
from enum import Enum, auto
from itertools import islice

from nokv.errors import Indeterminate, RetryError, Unavailable
from nokv.gateways.redis.core.call import Blocked, Call, Reply, Request
from nokv.gateways.redis.core.client import Client, DbKey
from nokv.gateways.redis.server.database import Database, Job
from nokv.gateways.redis.storage.layout import STREAM


class Waiting:
    """The queues of a gateway's blocked clients."""

    def __init__(self, loop: asyncio.AbstractEventLoop, database: Database) -> None:
        self.loop = loop
        self.database = database
        self.queues: dict[DbKey, dict[int, dict[Wait, None]]] = {}
        """The waits for each key, by the type of value that they want. Each innermost dict is an ordered set."""
        self.polled: dict[DbKey, bytes | None] = {}
        """On a cluster: the head of each key when its queue was last woken."""
        self._changed: dict[DbKey, None] = {}  # the keys whose queues `wake` has still to visit, in order
        self._waking = False  # `wake` is on the stack

    def join(self, wait: Wait) -> None:
        """Add a wait to the queues of its keys, where it is not there yet. The next poll of a cluster wakes them."""
        for place in wait.places:
            self.queues.setdefault(place, {}).setdefault(wait.kind, {})[wait] = None
            self.polled.pop(place, None)

    def leave(self, wait: Wait) -> None:
        """Remove a wait from the queues of its keys, and wake the clients that are now first."""
        for place in wait.places:
            del self.queues[place][wait.kind][wait]
            if not any(self.queues[place].values()):
                del self.queues[place]
                self.polled.pop(place, None)
        # The key may have more elements, and the next client has not been woken for them.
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
                changed = self._changed
                self._changed = {}
                for place in changed:
                    for kind, queue in list(self.queues.get(place, {}).items()):
                        for wait in list(queue if kind == STREAM else islice(queue, 1)):
                            wait.retry()
        finally:
            self._waking = False


class _Attempt(Enum):
    """Whether the command of a wait is running."""

    NONE = auto()
    RUNNING = auto()
    OUTDATED = auto()
    """It is running, and a key has changed since it began. If it finds nothing, it must run once more."""


class Wait:
    """One blocked command, from its first run without a result until its reply.

    The timeout, CLIENT UNBLOCK or a lost connection may end the wait while an attempt is running. That attempt may
    take an element, which must not be lost. So `end` only notes its reply, and the attempt decides which one is sent.
    """

    def __init__(self, waiting: Waiting, client: Client, request: Request, blocked: Blocked) -> None:
        self._waiting = waiting
        self._client = client
        self._command, words = request
        kept_words = len(words) - len(blocked.last_words)  # The first run may have replaced the last words.
        self._words = [*words[:kept_words], *blocked.last_words]
        self.places = [(client.db, key) for key in dict.fromkeys(blocked.keys)]
        """The database and the name of each key that the command waits for."""
        self.kind = blocked.kind
        self._attempt = _Attempt.NONE
        self._has_ended = False  # the command must not run again
        self._end_reply = blocked.timeout_reply  # what the client gets if no attempt succeeds
        self._deadline_s = time.monotonic() + blocked.timeout_ms / 1000
        self._timer = waiting.loop.call_later(blocked.timeout_ms / 1000, self._time_out) if blocked.timeout_ms else None
        waiting.join(self)

    def _time_out(self) -> None:
        if (left_s := self._deadline_s - time.monotonic()) > 0:  # the loop's clock is coarse and may lag
            self._timer = self._waiting.loop.call_later(left_s + 0.001, self._time_out)
        else:
            self.end()

    def retry(self) -> None:
        """Run the command again, because one of its keys may have changed."""
        if self._attempt is not _Attempt.NONE:
            self._attempt = _Attempt.OUTDATED
        elif not self._has_ended:
            self._attempt = _Attempt.RUNNING
            keys = [key for _, key in self.places]
            # No other client may come first, so this job holds its keys while it waits for the disk.
            job = Job(self._run, self._client.db, self._command.writes, keys, self._done, loads_left=0)
            job.may_run_beside = self._client.tracking is None  # An invalidation must not overtake the reply.
            self._waiting.database.submit(job)

    def end(self, reply: Reply = None) -> None:
        """Stop waiting, and answer with `reply` or as for a timeout. The result of a running attempt counts first."""
        if self._has_ended:
            return
        if reply is not None:
            self._end_reply = reply
        self._has_ended = True
        if self._attempt is _Attempt.NONE:
            self._finish(self._end_reply)

    def _run(self, call: Call) -> Reply:
        """Run one attempt, unless the wait has ended while the job was queued."""
        if self._has_ended:
            return self._end_reply
        call.client = self._client
        call.protocol = self._client.output.protocol
        call.may_block = call.was_blocked = True
        return call.attempt(self._command, self._words)

    def _done(self, result: Reply, _db: int) -> None:
        """Take the result of an attempt, and answer the client, try again, or go on waiting."""
        attempt = self._attempt
        self._attempt = _Attempt.NONE
        failed_without_effect = isinstance(result, Unavailable | RetryError) and not isinstance(result, Indeterminate)
        if not failed_without_effect and not isinstance(result, Blocked):
            self._finish(result)  # The command has its reply, or an error after which it must not run again.
        elif self._has_ended:
            self._finish(self._end_reply)  # The wait has ended during an attempt that took nothing.
        elif failed_without_effect:
            if self._client.server.state.has_peers:
                self._waiting.join(self)  # It keeps its place, and the next poll wakes it.
            else:
                self._finish(result)  # A directory does not poll, so nothing would try again.
        elif attempt is _Attempt.OUTDATED:
            self.retry()  # It has found nothing, but a key has changed meanwhile.

    def _finish(self, reply: Reply) -> None:
        self._has_ended = True
        if self._timer is not None:
            self._timer.cancel()
        self._client.unblock(reply)
        self._waiting.leave(self)

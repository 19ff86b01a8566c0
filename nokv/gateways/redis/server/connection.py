"""One client. Its requests run in order, and no faster than it reads the replies.

This is the *general path*, which can run every request. In a directory, the compiled fast path (`dispatch.pyx`) answers
the common ones itself, and returns the first request that it cannot run.

`_serve` takes requests until the input ends or the client becomes `busy`. A client is busy while a job or a task
computes its reply, while it is blocked, while it waits for room or for other gateways, and between two slices of a long
pipeline. Whatever made it busy later clears the flag and calls `_serve` again. A request that was taken but cannot run
yet goes back to the front of `ahead`, so the order is always kept.

A connection closes in three stages, which may begin in any order. `ended` means that the client sends nothing more,
`closing` that no further request runs, and `_lost` that the socket is gone. `_wind_up` removes the client from the
gateway once all three hold and it is not busy.
"""

import asyncio
import logging
import time
from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import cast

from nokv._ext.redis.dispatch import COMMANDS, OUTPUT_BYTES_LIMIT, PAUSE, Session, find_command
from nokv._ext.redis.parser import REQUEST_BYTES_LIMIT, ProtocolError
from nokv._ext.redis.replies import CommandError, Push
from nokv.errors import Indeterminate, NoKVError, NotSupported, ReadOnly, RetryError, Unavailable, UsageError
from nokv.gateways.redis.core.call import NO_REPLY, Blocked, Call, Deferred, Reply, Request
from nokv.gateways.redis.core.client import Awaited, DbKey, KeyVersion, Later
from nokv.gateways.redis.core.table import Command, resolve
from nokv.gateways.redis.core.users import DEFAULT_USER
from nokv.gateways.redis.server.cluster import ROUND_BYTES_MAX
from nokv.gateways.redis.server.database import BUSY, Job
from nokv.gateways.redis.server.gateway import Gateway
from nokv.gateways.redis.server.quota import NO_SPACE_YET
from nokv.gateways.redis.server.waiting import Wait

logger = logging.getLogger("nokv.redis")

PIPELINE_MAX = 256
"""Maximum number of requests of one client that run before other clients are served."""
READ_AHEAD_BYTES_MAX = 1 << 20
"""The socket of a busy client is read until this much input waits."""
UNSENT_MESSAGES_BYTES_MAX = 32 << 20
"""A subscriber that is this far behind is disconnected."""
QUEUED_BYTES_MAX = 256 << 20
"""Maximum size of the requests between MULTI and EXEC."""
WORD_OVERHEAD_BYTES = 64
"""The memory that a queued word or request is assumed to take beside its bytes."""

ERROR_CODES: tuple[tuple[type[Exception], str], ...] = (
    (Indeterminate, "INDETERMINATE the command may or may not have happened:"),
    (Unavailable, "TRYAGAIN"),
    (RetryError, "TRYAGAIN"),
    (ReadOnly, "MISCONF"),
    (OSError, "MISCONF"),
    (NoKVError, "ERR"),
)
"""How the reply to each class of errors begins. The first match counts, so a subclass precedes its base."""


class Connection(Session, asyncio.Protocol):
    """The connection of one client. `Client` and `Session` in core/client.py describe the public attributes."""

    def __init__(self, server: Gateway) -> None:
        self.server = server
        self.fast_path = server.fast_path
        server.last_client_id += 1
        self.id = server.last_client_id
        self.parser.logged_in = not server.settings.password
        self.user = DEFAULT_USER
        self.denied_by_role: dict[str, str] = {}
        self.labels: dict[str, str] = {}
        self.replication: dict[bytes, bytes] = {}
        self.began_s = self.heard_s = time.monotonic()
        self.wait: Wait | None = None
        self.watched: dict[DbKey, KeyVersion] = {}
        self.queue_failed = self.watch_failed = False
        self._task: asyncio.Task[None] | None = None  # computes an awaited reply
        self._writable: asyncio.Event | None = None  # `send_raw` waits for it
        self._queued_bytes = 0  # the size of `queued`
        self._last_unsent_bytes = 0  # what `unsent_bytes` returned at the last call of `idle_s`
        self._pipeline_max = PIPELINE_MAX  # on a cluster: how many requests may share one job
        self._serving = False  # `_serve` is on the stack
        # On a cluster: for each change of topics that other gateways cannot see yet, the output up to its confirmation.
        self._unannounced: deque[bytes] = deque()
        self._awaits_announcement = False  # its next request is waiting for one of these confirmations
        self._is_throttled = False  # its next request is waiting for room
        self._lost = False

    # -- the socket ---------------------------------------------------------------------------------------------------
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport
        try:
            self.server.admit(self, transport)
        except CommandError as refusal:
            self.output.add(refusal)
            self.closing = True
            self.flush()

    def handle_input(self, data: bytes) -> None:
        self.heard_s = self.server.now_s
        self._serve()

    def eof_received(self) -> bool:
        self.ended = True
        self._serve()
        # True keeps the socket open for the remaining replies. The TLS transport does not support that.
        return self.transport.get_extra_info("ssl_object") is None

    def connection_lost(self, exc: Exception | None) -> None:
        """Requests that have arrived whole still run: the client may have left without waiting for the replies."""
        # `writing` is set because replies are now discarded, so they cannot hold the remaining requests back.
        self.writing = True
        self.ended = self._lost = True
        if self._writable is not None:
            self._writable.set()
        self._serve()

    def pause_writing(self) -> None:
        self.writing = False
        # A client without a login must not make the gateway buffer its replies.
        if not self.parser.logged_in:
            self.drop()

    def resume_writing(self) -> None:
        self.writing = True
        if self._writable is not None:
            self._writable.set()
        self.server.loop.call_soon(self._serve)

    def flush(self) -> None:
        """Send the replies, unless they must wait for other gateways or for a sync. Either of these flushes again."""
        if self._unannounced or (self.server.syncs_first and self.server.defer_until_synced(self)):
            return
        data = self.output.take()
        if not self.transport.is_closing():
            if data:
                self.transport.write(data)
            if self.closing and not self.busy:
                self.transport.close()

    async def send_raw(self, data: bytes) -> None:
        """Send bytes that are not a reply, and wait while the client is behind. Raise ConnectionError if it is gone."""
        if self._lost or self.transport.is_closing():
            raise ConnectionError("the client has left")
        self.transport.write(self.output.take() + data)
        if not self.writing:
            self._writable = asyncio.Event()
            await self._writable.wait()

    def drop(self) -> None:
        """Close the connection at once, without sending the remaining replies."""
        self.closing = True
        self.transport.abort()
        if self.wait is not None:
            self.wait.end()

    def push(self, message: Push) -> None:
        """Send a message that is not a reply. The messages of one loop iteration share a write."""
        if self.closing:
            return
        if self.unsent_bytes() > UNSENT_MESSAGES_BYTES_MAX:
            logger.warning("closing subscriber %s, which does not read its messages", self.address("peername"))
            self.drop()
            return
        if not self.output:
            self.server.loop.call_soon(self.flush)
        self.output.add(message)

    def unsent_bytes(self) -> int:
        if self._lost:
            return 0
        held = sum(map(len, self._unannounced)) if self._unannounced else 0
        return held + len(self.output) + int(self.transport.get_write_buffer_size())

    def idle_s(self) -> float:
        """Return how long the client has been idle. It is not idle while its command runs or it reads a long reply."""
        before = self._last_unsent_bytes
        self._last_unsent_bytes = self.unsent_bytes()
        if self.busy or before != self._last_unsent_bytes:
            self.heard_s = self.server.now_s
        return self.server.now_s - self.heard_s

    def descriptor(self) -> int:
        return -1 if self.transport.is_closing() else int(self.transport.get_extra_info("socket").fileno())

    def address(self, side: str) -> str:
        """Return the address of one end of the socket. `side` is "peername" or "sockname"."""
        address = None if self._lost else self.transport.get_extra_info(side)
        host, port, *_ = address or ("", 0)
        return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

    # -- requests -----------------------------------------------------------------------------------------------------
    def _serve(self) -> None:
        """Run requests until the client has to wait or has run one slice of its pipeline, and then send the replies."""
        self._serving = True
        requests_left = PIPELINE_MAX
        while self.writing and not self.busy and not self.closing:
            words = self._next()
            if words is None:
                self.closing = self.ended
                break
            if isinstance(words, ProtocolError):
                self._reply(CommandError(f"ERR Protocol error: {words}"))
                self.closing = True
                break
            self._dispatch(words)
            requests_left -= 1
            # The slice is over. Other clients are served before this one goes on in the next loop iteration.
            if not self.busy and (words is PAUSE or not requests_left or len(self.output) > OUTPUT_BYTES_LIMIT):
                self.busy = True
                self.server.loop.call_soon(self.resume)

        self._serving = False
        self.flush()
        if self.ended:
            self._wind_up()
        elif self.busy or not self.writing or not self.reading:
            self._pace_reading()

    def _next(self) -> list[bytes] | ProtocolError | None:
        """Return the next request for the general path, or None if no complete one is left.

        The fast path may answer any number of requests meanwhile. An empty list means that there is nothing to run now,
        although input may be left."""
        if self.ahead:
            return self.ahead.popleft()
        fast_path, directory = self.fast_path, self.server.directory
        try:
            if fast_path is None or self.queued is not None or self.topics or not self.parser.logged_in:
                return self.parser.take()
            # The fast path would write beside a slow job, for which all others must wait.
            return self.parser.take() if directory and directory.slow_job else fast_path.serve(self)
        except ProtocolError as error:
            return error
        except (NoKVError, OSError, MemoryError) as error:
            self.abandon(error)
            return []

    def abandon(self, error: Exception) -> None:
        """Close the connection after an error that has left it unknown which of its requests were stored."""
        is_expected = isinstance(error, NoKVError | OSError)
        message = "closing client %s, whose writes may have happened: %s"
        logger.error(message, self.address("peername"), error, exc_info=None if is_expected else error)
        self.closing = True

    def _pace_reading(self) -> None:
        """Pause or resume reading from the socket, so that the input which waits stays bounded."""
        # Clients often send a whole pipeline before they read a reply, so a pause could be a deadlock. And only reading
        # shows that a blocked client has left. Both therefore get the largest limit.
        if not self.writing or self.wait is not None:
            reading = len(self.parser) < REQUEST_BYTES_LIMIT
        else:
            reading = not self.busy or (self.parser.logged_in and len(self.parser) < READ_AHEAD_BYTES_MAX)
        if reading != self.reading and not self.transport.is_closing():
            self.reading = reading
            if reading:
                self.transport.resume_reading()
            else:
                self.transport.pause_reading()

    def _wind_up(self) -> None:
        """Take the next step in closing a connection whose client sends nothing more."""
        if self.wait is not None:
            self.closing = True
            self.wait.end(NO_REPLY)
        elif self._lost and self.closing and not self.busy and self.id in self.server.clients:
            self.server.remove(self)
            self.reset()

    def resume(self) -> None:
        """Go on with the next request. If `_serve` is on the stack, its loop does that."""
        self.busy = False
        if not self._serving:
            self._serve()

    def resume_guarded(self) -> None:
        try:
            self.resume()
        except Exception:  # the caller has other clients to serve
            logger.exception("closing client %s after a failure", self.address("peername"))
            self.busy = self._serving = False
            self.drop()

    def _dispatch(self, words: list[bytes]) -> None:
        """Run one request, or queue it, refuse it, or put it back until it may run."""
        if not words:
            return
        if self._unannounced and not self._may_pass_announcement(words):
            self.ahead.appendleft(words)
            self.busy = self._awaits_announcement = True
            return

        # A throttled client that is resumed may run one command, even if the gateway is still short of room.
        server = self.server
        has_waited = self._is_throttled
        self._is_throttled = False
        try:
            command = resolve(words)
            self.last_command = command
            self._check_and_count(command, words)
        except CommandError as error:
            if known := find_command(words) or COMMANDS.get(words[0].lower()):
                server.state.stats.record(known.index, rejected=True)
            self._refuse(words[0].lower(), error)
            return

        if self.queued is not None and "unqueued" not in command.flags:
            self.queued.append((command, words))
            self.output.add("QUEUED")
        elif self._must_wait(command) and not has_waited:
            self.ahead.appendleft(words)
            self.busy = self._is_throttled = True
            server.throttled_clients.append(self)
        elif command.on_connection:
            self._run_on_connection(command, words)
        else:
            self._submit(command, words)

    def _run_on_connection(self, command: Command, words: list[bytes]) -> None:
        """Run a command that receives the client instead of a `Call`. No executor sees it, so it is counted here."""
        state, began_ns = self.server.state, time.monotonic_ns()
        reply = self.settled(Later(partial(command.apply, words=words)))
        elapsed_ns = time.monotonic_ns() - began_ns
        state.stats.record(command.index, ns=elapsed_ns, failed=isinstance(reply, CommandError))
        is_slow_log_on = state.slow_ns >= 0
        if is_slow_log_on and elapsed_ns >= state.slow_ns and command.name != "exec":
            self.server.log_slow(words, elapsed_ns // 1000, self)
        self._send(reply)

    def _may_pass_announcement(self, words: list[bytes]) -> bool:
        """Return True for a further subscription, which must not miss the messages that are published meanwhile.

        A command on data has to wait, or another gateway could see its effect before the subscription."""
        if len(self._unannounced) >= PIPELINE_MAX or self.unsent_bytes() > OUTPUT_BYTES_LIMIT:
            return False
        command = find_command(words)
        return command is not None and "subscribed" in cast("Command", command).flags

    def _must_wait(self, command: Command) -> bool:
        """Return True if the command may add data, and that has to wait for an eviction."""
        return self.server.state.throttled and (command.grows or command.name in ("exec", "eval", "evalsha"))

    def _check_and_count(self, command: Command, words: list[bytes]) -> None:
        """Raise the CommandError with which the request is refused. A request for `queued` is added to its size."""
        if not self.parser.logged_in and "no_auth" not in command.flags:
            raise CommandError("NOAUTH Authentication required.")
        if command.name in self.denied:
            raise CommandError(self.denied[command.name])
        if self.server.database.is_busy and "allow_busy" not in command.flags:
            raise CommandError(BUSY)
        if self.topics and self.output.protocol == 2 and "subscribed" not in command.flags:
            raise CommandError(
                f"ERR Can't execute '{command.name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET "
                "are allowed in this context"
            )

        # The remaining checks depend on whether the command runs now, or is queued for EXEC.
        if self.queued is None or "unqueued" in command.flags:
            if (quota := self.server.quota) is not None and quota.is_overdue and self._must_wait(command):
                raise CommandError(NO_SPACE_YET)
        else:
            if "no_multi" in command.flags:
                raise CommandError("ERR Command not allowed inside a transaction")
            if command.grows and self.server.state.refusal:
                raise CommandError(self.server.state.refusal)
            self._queued_bytes += sum(map(len, words)) + WORD_OVERHEAD_BYTES * (len(words) + 1)
            if self._queued_bytes > QUEUED_BYTES_MAX:
                raise CommandError(f"ERR the commands of a transaction may take at most {QUEUED_BYTES_MAX >> 20} MiB")

    def _refuse(self, name: bytes, error: CommandError) -> None:
        """Answer a request that may not run. As in Redis, that makes the open transaction fail."""
        if name in (b"post", b"host:"):  # a web page has made a browser send this, and commands may follow
            self.drop()
            return
        if name == b"exec":
            self.end_transaction()
            error = CommandError(f"EXECABORT Transaction discarded because of: {str(error).removeprefix('ERR ')}")
        self.queue_failed = self.queued is not None
        self._reply(error)

    def _submit(self, first: Command, words: list[bytes]) -> None:
        """Run a request in a unit. On a cluster, the requests that follow it go into the same job."""
        requests = [(first, words)]
        if self.server.state.has_peers:
            while len(requests) < self._pipeline_max and (request := self._next_on_data()):
                requests.append(request)
        writes, keys = _writes_and_keys(requests)
        self.busy = True
        job = Job(partial(self._run, requests), self.db, writes, keys, partial(self._done, requests), may_refuse=True)
        job.likely_keys = partial(self._likely_keys, requests)
        # A script may use keys that it has not named, and an invalidation must not overtake a tracking client's reply.
        job.may_run_beside = self.tracking is None and not first.name.startswith(("eval", "fcall"))
        self.server.database.submit(job)

    def _likely_keys(self, requests: Sequence[Request]) -> list[bytes]:
        """Return the keys of these requests, and the second word, which is usually a key, of each later request."""
        _, keys = _writes_and_keys(requests)
        return keys + [words[1] for words in self.parser.peek(PIPELINE_MAX) if len(words) > 1]

    def _next_on_data(self) -> Request | None:
        """Take the next request if it can join the job that is being built. Otherwise leave it for `_dispatch`."""
        if (words := self._next()) is None:
            return None
        try:
            if isinstance(words, list):
                command = resolve(words)
                if not command.on_connection and not self._must_wait(command):
                    return command, words
        except CommandError:
            pass  # `_dispatch` answers it after the earlier requests
        self.ahead.appendleft(words)
        return None

    def _run(self, requests: list[Request], call: Call) -> list[Reply]:
        """Run the requests of a job. Stop early after one that blocks, or when the round has become large."""
        call.client = self
        call.protocol = self.output.protocol
        call.may_block = True
        replies = []
        for command, words in requests:
            replies.append(call.attempt(command, words))
            if type(replies[-1]) is Blocked or call.unit.moved_bytes > ROUND_BYTES_MAX:
                break
        return replies

    def _done(self, requests: list[Request], replies: list[Reply] | Exception, db: int) -> None:
        """Send the replies of a job, and go on with the next request."""
        self.db = db
        if not isinstance(replies, Exception):
            if self._pipeline_max < PIPELINE_MAX:  # The limit recovers slowly after it was halved below.
                self._pipeline_max += 1
        elif len(requests) > 1 and isinstance(replies, UsageError | NotSupported):
            # The job was too large. Its requests run again in halves, until one that is too large fails alone.
            self._pipeline_max = len(requests) // 2
            replies = []
        else:
            replies = [replies] * len(requests)

        # The requests without a reply have not run, and come next.
        while len(requests) > len(replies):
            _, words = requests.pop()
            self.ahead.appendleft(words)

        for request, reply in zip(requests, replies, strict=True):
            command, _ = request
            self.last_command = command
            if type(reply) is Blocked:
                self.wait = Wait(self.server.waiting, self, request, reply)
                if self.server.peers is not None:
                    self.server.peers.watch_blocked()
                elif not self._serving and not command.writes:
                    # It may have read a snapshot on a thread, and a change since then has found no waiter to wake.
                    self.server.loop.call_soon(self.wait.retry)
            else:
                self._reply(reply)
        self.busy = self.wait is not None
        if not self._serving:
            self._serve()

    def _defer(self, deferred: Deferred) -> None:
        """Submit the job that a command of the connection has asked for, as EXEC does."""

        def run(call: Call) -> Reply:
            call.client = self
            call.protocol = self.output.protocol
            return deferred.function(call)

        def done(reply: Reply, db: int) -> None:
            self.db = db
            self._finish(reply)

        self.busy = True
        likely_keys = partial(self._likely_keys, deferred.requests)
        writes, keys = _writes_and_keys(deferred.requests)
        self.server.database.submit(Job(run, self.db, writes, keys, done, likely_keys=likely_keys))

    # -- replies ------------------------------------------------------------------------------------------------------
    def _reply(self, reply: Reply) -> None:
        self._send(self.settled(reply))

    def _send(self, reply: Reply) -> None:
        if type(reply) is Deferred:
            self._defer(reply)
        elif type(reply) is Awaited:
            self.busy = True
            self._task = self.server.loop.create_task(self._await(reply))
        elif reply is not NO_REPLY:
            self.output.add(reply)

    async def _await(self, awaited: Awaited) -> None:
        try:
            reply = await awaited.function()
        except Exception as error:  # the outermost loop of this task
            reply = error
        self._finish(reply)

    def _finish(self, reply: Reply) -> None:
        """Send a reply that a job or a task has computed, and go on unless it needs yet another task."""
        reply = self.settled(reply)
        self._send(reply)
        if type(reply) is not Awaited:
            self.resume()

    def settled(self, reply: Reply) -> Reply:
        """Return what is sent for the result of a command: a `Later` is computed, and an exception becomes an error."""
        if type(reply) is Later:
            try:
                reply = reply.function(self)
            except Exception as error:  # the outermost loop of this server
                reply = error
        if not isinstance(reply, Exception):
            return reply
        error_reply = _error_reply(reply)
        self.server.count_error(error_reply)
        return error_reply

    def unblock(self, reply: Reply) -> None:
        """Answer the blocked command. Later requests run in the next loop iteration, after other woken clients."""
        self.wait = None
        self.heard_s = self.server.now_s
        self._reply(reply)
        self.server.loop.call_soon(self.resume)

    # -- for commands -------------------------------------------------------------------------------------------------
    def announce(self, topics: list[bytes]) -> None:
        """Hold back the client's confirmation until the other gateways know that these topics have changed."""
        if topics and self.server.peers is not None:
            self._unannounced.append(self.output.take())
            self.server.peers.announce(topics, self._announced)

    def _announced(self) -> None:
        confirmed = self._unannounced.popleft()
        if not self.transport.is_closing():
            self.transport.write(confirmed)
        if self._awaits_announcement:
            self._awaits_announcement = False
            self.resume()
        else:
            self.flush()

    def watch(self, versions: dict[bytes, KeyVersion]) -> None:
        """Remember the versions of keys for EXEC. If a key is watched already, its first version counts."""
        for key, version in versions.items():
            # An absent key has no version token that could show a change, so the gateway reports its writes.
            if self.watched.setdefault((self.db, key), version).version_token is None:
                self.server.watchers.setdefault(key, set()).add((self.db, self))

    def end_transaction(self) -> None:
        watchers = self.server.watchers
        for (db, key), version in self.watched.items():
            if version.version_token is None:
                watchers[key].remove((db, self))
                if not watchers[key]:
                    del watchers[key]
        self.queued = None
        self._queued_bytes = 0
        self.watched = {}
        self.queue_failed = self.watch_failed = False

    def reset(self) -> None:
        """Return to the state of a new connection, as RESET does."""
        self.end_transaction()
        topics = [kind + name for kind, names in self.topics.items() for name in names]
        for topic in topics:
            self.server.state.subscriptions.remove(topic, self)
        self.announce(topics)
        self.server.tracker.forget(self)
        self.topics = {}
        self.labels = {}
        self.db = 0
        self.output.protocol = 2
        self.user = DEFAULT_USER
        self.denied = self.denied_by_role
        self.parser.logged_in = not self.server.settings.password


def _error_reply(error: Exception) -> CommandError:
    if isinstance(error, CommandError):
        return error
    for kind, code in ERROR_CODES:
        if isinstance(error, kind):
            # An error reply is sent as Latin-1, so this makes the client receive UTF-8.
            return CommandError(f"{code} {error}".encode(errors="replace").decode("latin-1"))
    logger.error("a command has failed", exc_info=error)
    return CommandError(f"ERR {type(error).__name__} in the gateway: this is a bug in nokv, see its log")


def _writes_and_keys(requests: Sequence[Request]) -> tuple[bool, list[bytes]]:
    """Return whether one of the requests writes, and their keys."""
    keys = [key for command, words in requests for key in command.keys(words)]
    return any(command.writes for command, _ in requests), keys

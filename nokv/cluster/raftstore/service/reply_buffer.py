"""Buffers the answers to one client, cuts large ones into pieces, and sends them no faster than the client reads.

A stream holds at most `UNSENT_BYTES_MAX` plus one answer. When it is full, reads that Raft has already confirmed wait
as requests, which are small, and run when the client has taken some answers. A slow reader therefore costs the store a
bounded amount of memory, however much it asks for. An answer larger than `PIECE_BYTES` is sent in pieces, and small
answers overtake it.

The requests belong to the store, and the gRPC call to kv.py. Everything runs on one event loop.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable

from nokv._ext.cluster.protowire import RegionReply
from nokv.cluster.raftstore.request import KvRequest
from nokv.cluster.raftstore.service.errors import error_to_pb
from nokv.errors import NoKVError

UNANSWERED_MAX = 65_536
"""Maximum number of unanswered groups on one stream. At this bound the store stops reading from the stream.

The requests of watchers do not count, because they may wait for a write on the same stream. Each region limits them.
"""
UNSENT_BYTES_MAX = 8 << 20
PIECE_BYTES = 256 << 10
"""The size of a piece. It is small so that pieces keep arriving on a slow link, as the client times out on silence."""
MESSAGE_BYTES = 4 << 20
"""Approximate limit for the small answers in one message."""


class ReplyBuffer:
    """The unsent answers of one stream. The store calls `reply` and `hold`, and the stream's writer calls `take`."""

    def __init__(
        self, send_now: Callable[[list[RegionReply]], bool] = lambda _: False, *, resumes_scans: bool = False
    ) -> None:
        """`send_now(replies)` sends a message if it can do so without waiting, and returns whether it did."""
        self._send_now = send_now
        self.client = ""
        self.resumes_scans = resumes_scans
        self.queues_writes = False
        self.unanswered = 0
        self.watching = 0
        self.unsent_bytes = 0
        self.finished = False  # no more requests are read, but those that were read are still answered
        self.is_gone = False  # the stream has ended, so no answer reaches the client
        self.last_read = 0  # the largest request id read from the stream; ids increase
        self._small: list[RegionReply] = []
        self._large: deque[tuple[RegionReply, bytes, int]] = deque()  # (reply header, results, bytes sent)
        self._held: deque[tuple[KvRequest, Callable[[], None]]] = deque()
        self._dropped: set[int] = set()  # the ids of cancelled requests that the store has not answered yet
        self._on_the_wire = 0  # the bytes of the last message, which count as unsent until the next `take`
        self._waiter: asyncio.Future[None] | None = None  # set while `take` waits
        self._room: asyncio.Future[None] | None = None  # set while `room` waits

    # -- the store's side ---------------------------------------------------------------------------------------------
    @property
    def full(self) -> bool:
        return self.unsent_bytes >= UNSENT_BYTES_MAX

    def hold(self, request: KvRequest, resume: Callable[[], None]) -> None:
        """Call `resume`, which answers the request, when there is room for the answer."""
        self._held.append((request, resume))

    def has_given_up(self, request: KvRequest) -> bool:
        return self.is_gone or request.request_id in self._dropped

    def reply(self, request: KvRequest, error: NoKVError | None, results: bytes, commit_ts: int) -> None:
        """Queue the answer to a request, unless the client has cancelled it."""
        self.unanswered -= 1
        number = request.request_id
        if self._dropped and number in self._dropped:
            self._dropped.discard(number)
            self._run_held()  # Its answer may have been counted in `unsent_bytes`.
        else:
            if error is not None:
                refusal = RegionReply(number, waited_ms=request.waited_ms)
                refusal.error = error_to_pb(error).SerializeToString()
                self._small.append(refusal)
            elif len(results) > PIECE_BYTES:  # The header goes with the last piece.
                self._large.append((RegionReply(number, b"", commit_ts, request.resume_ts), results, 0))
                self.unsent_bytes += len(results)
            else:
                self._small.append(RegionReply(number, results, commit_ts, request.resume_ts, request.waited_ms))
                self.unsent_bytes += len(results)

            # The last answer that the client waits for is sent at once. Others gather until `take` runs.
            is_sent = False
            if not self.unanswered:
                is_sent = self._answer_now()
            if not is_sent:
                self.wake()

        # The stream reads again only when it is half empty, so that it does not stop and start for each request.
        if self._room is not None and self.unanswered - self.watching <= UNANSWERED_MAX // 2:
            room, self._room = self._room, None
            if not room.done():
                room.set_result(None)

    def _answer_now(self) -> bool:
        """Send all queued answers without waiting for the next loop iteration, and return True if that worked.

        This is tried when the last request that the client waits for has been answered.
        """
        if self.finished or self._waiter is None or self._large or self._held or self.unsent_bytes > PIECE_BYTES:
            return False  # these cases are left to `take`
        if not self._send_now(self._small):
            return False
        self._small = []
        self.unsent_bytes = 0
        self._dropped.clear()  # these were answered before the client cancelled them
        return True

    # -- the stream's side --------------------------------------------------------------------------------------------
    def drop(self, numbers: Iterable[int]) -> None:
        """Cancel the requests with these ids. Their answers are not computed, or not sent any further."""
        dropped = set(numbers)

        # 1. Remove the answers that are queued.
        small, self._small = self._small, []
        for reply in small:
            if reply.request_id in dropped:
                dropped.discard(reply.request_id)
                self.unsent_bytes -= len(reply.results)
            else:
                self._small.append(reply)
        large, self._large = self._large, deque()
        for head, results, sent in large:
            if head.request_id in dropped:
                dropped.discard(head.request_id)
                self.unsent_bytes -= len(results) - sent
            else:
                self._large.append((head, results, sent))

        # 2. Remove the reads that wait for room. They are never resumed.
        kept: deque[tuple[KvRequest, Callable[[], None]]] = deque()
        for request, resume in self._held:
            if request.request_id in dropped:
                dropped.discard(request.request_id)
                self.unanswered -= 1
            else:
                kept.append((request, resume))
        self._held = kept

        # 3. The other requests may still be in the store, so `reply` discards their answers.
        if self.unanswered:
            self._dropped |= dropped
        self._run_held()

    def wake(self) -> None:
        """Make a waiting `take` look for answers again."""
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    @property
    def crowded(self) -> bool:
        """True if the stream has too many unanswered requests to read more."""
        return self.unanswered - self.watching >= UNANSWERED_MAX

    async def room(self) -> None:
        """Wait until the stream may read more requests."""
        if self.crowded:
            self._room = asyncio.get_running_loop().create_future()
            await self._room

    async def take(self) -> list[RegionReply]:
        """Wait for answers, and return those for the next message. The previous message must have been sent.

        Return an empty list when the client has ended its stream and every request is answered.
        """
        self.unsent_bytes -= self._on_the_wire
        self._on_the_wire = 0
        self._run_held()
        while not (self._small or self._large):
            if self.unanswered == 0:
                self._dropped.clear()  # these were answered before the client cancelled them
                if self.finished:
                    return []
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter
            self._waiter = None
        replies = self._take_small()
        if self._large:
            replies.append(self._take_piece())
        self._on_the_wire = sum(len(reply.results) for reply in replies)
        return replies

    def _run_held(self) -> None:
        while self._held and not self.full:
            _, resume = self._held.popleft()
            resume()

    def _take_small(self) -> list[RegionReply]:
        """Remove and return as many small answers as fit into a message, whose size gRPC limits."""
        size = 0
        for taken, reply in enumerate(self._small):
            size += len(reply.results)
            if taken and size > MESSAGE_BYTES:
                replies = self._small[:taken]
                del self._small[:taken]
                return replies
        replies, self._small = self._small, []
        return replies

    def _take_piece(self) -> RegionReply:
        """Return the next piece of a large answer. The large answers are served in rotation."""
        head, results, sent = self._large.popleft()
        end = min(sent + PIECE_BYTES, len(results))
        if end < len(results):
            self._large.append((head, results, end))
            piece = RegionReply(head.request_id, results[sent:end])
            piece.more = True
            return piece
        head.results = results[sent:end]
        return head

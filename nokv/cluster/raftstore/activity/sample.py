"""Counts the keys that a store's requests read, write and conflict on, in bounded memory. Pure.

A *step* is one command of a transaction, such as a prewrite. All other requests are plain reads or writes.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import repeat
from typing import Any, NamedTuple

from nokv._ext.cluster.command import unpack_results
from nokv._ext.cluster.transaction import is_step, written_keys
from nokv.cluster.mvcc.requests import Add, PutIfVersion, Step, StepGroup, WriteStep, decode_answer, decode_step
from nokv.cluster.mvcc.steps import Outcome
from nokv.cluster.raftstore.request import KvRequest, ReadRequest, StepRequest
from nokv.errors import KeyLocked

KEY_BYTES_MAX = 1024
"""Longer keys are cut to this size."""
COUNTED_MAX = 8192
"""Maximum number of keys that are counted at once. At this bound all but the `KEPT` busiest ones are forgotten."""
KEPT = 1024
REQUEST_KEYS_MAX = 4096
"""Only this many keys of one request are counted one by one. The others only add to the total."""


class BusyKey(NamedTuple):
    key: bytes
    uses: int
    client: str
    """The client that has used the key most often, or "" if no client stands out among very many."""


class KeyCounts:
    """The uses of the busiest keys. A count is never too high, and lacks only the uses from before the key was busy."""

    def __init__(self) -> None:
        self.total = 0
        self._by_key: Counter[bytes] = Counter()
        self._by_client: Counter[tuple[bytes, str]] = Counter()

    def add(self, keys: Sequence[bytes], client: str) -> None:
        """Count one use of each key by `client`."""
        self.total += len(keys)
        counted = [key[:KEY_BYTES_MAX] for key in keys[:REQUEST_KEYS_MAX]]
        self._by_key.update(counted)
        self._by_client.update(zip(counted, repeat(client)))
        if len(self._by_key) > COUNTED_MAX:
            self._by_key = Counter(dict(self._by_key.most_common(KEPT)))
        if len(self._by_client) > COUNTED_MAX:
            self._by_client = Counter(dict(self._by_client.most_common(KEPT)))

    def busiest(self, limit: int) -> list[BusyKey]:
        """Return up to `limit` keys, the most used one first."""
        clients: dict[bytes, str] = {}
        for (key, client), _ in self._by_client.most_common():
            clients.setdefault(key, client)
        return [BusyKey(key, uses, clients.get(key, "")) for key, uses in self._by_key.most_common(limit)]


@dataclass(slots=True)
class ClientWork:
    """The rows that one client has used. A client that uses each key once has no hot key, however busy it is."""

    reads: int = 0
    scanned: int = 0
    writes: int = 0
    largest_page: tuple[int, bytes] = (0, b"")  # of a scan: its number of rows and its first key

    @property
    def rows(self) -> int:
        return self.reads + self.scanned + self.writes


@dataclass(slots=True, eq=False)
class KeySample:
    """The keys of the requests that a store answers while one `nokv hot` runs."""

    reads: KeyCounts = field(default_factory=KeyCounts)
    writes: KeyCounts = field(default_factory=KeyCounts)
    conflicts: KeyCounts = field(default_factory=KeyCounts)
    clients: dict[str, ClientWork] = field(default_factory=dict)

    def add(self, request: KvRequest, results: bytes, client: str) -> None:
        """Count a request that was answered with these packed results."""
        if len(self.clients) >= COUNTED_MAX:
            self.clients = self.busiest_clients(KEPT)
        work = self.clients.setdefault(client, ClientWork())
        writes_before = self.writes.total
        if (step := step_of(request)) is not None:
            self._add_step(step, results, client)
        else:
            self._add_commands(request, results, client, work)
        work.writes += self.writes.total - writes_before

    def busiest_clients(self, limit: int) -> dict[str, ClientWork]:
        """Return up to `limit` clients, the one with the most rows first."""
        busy = [client for client, work in self.clients.items() if work.rows]
        busy.sort(key=lambda client: self.clients[client].rows, reverse=True)
        return {client: self.clients[client] for client in busy[:limit]}

    def _add_commands(self, request: KvRequest, results: bytes, client: str, work: ClientWork) -> None:
        """Count a plain read or write. A lock in its way is a conflict, and a write then has written nothing."""
        unpacked = unpack_results(results)
        locks: list[Any] = [result.lock for result in unpacked if isinstance(result, KeyLocked)]
        if locks:
            self.conflicts.add([key for key, _ in locks], client)
        if isinstance(request, ReadRequest):
            # A number stands for a key that the client has to read again. A partial answer has fewer results.
            answered = zip(request.reads, unpacked, strict=False)
            reads = [read for read, result in answered if not isinstance(result, (int, KeyLocked))]
            # A get is its key. A scan is a tuple, and counts as a read of its first field, the start of its range.
            self.reads.add([read if isinstance(read, bytes) else read[0] for read in reads], client)
            work.reads += sum(isinstance(read, bytes) for read in reads)

            # The result of a scan is its pairs, and whether more are left.
            scans = (result for result in unpacked if isinstance(result, tuple))
            for page in (pairs for pairs, _more in scans if pairs):
                first_key, _ = page[0]
                work.scanned += len(page)
                work.largest_page = max(work.largest_page, (len(page), first_key[:KEY_BYTES_MAX]))
        elif not locks:
            self.writes.add(list(written_keys(request.commands)), client)

    def _add_step(self, step: Step, results: bytes, client: str) -> None:
        """Count the steps that bring values. The later steps of a transaction name the same keys again."""
        answers: Sequence[object] = unpack_results(results) if isinstance(step, StepGroup) else [results]
        written: list[bytes] = []
        conflicts: list[bytes] = []
        for part, packed in zip(step.parts, answers, strict=False):
            if isinstance(part, (WriteStep, PutIfVersion, Add)) and isinstance(packed, bytes):
                answer = decode_answer(packed)
                if answer.outcome is Outcome.DONE:
                    written += [key for key, _ in part.mutations]
                elif answer.outcome in (Outcome.CONFLICT, Outcome.LOCKED):
                    conflicts.append(answer.key)
        self.writes.add(written, client)
        self.conflicts.add(conflicts, client)


def step_of(request: KvRequest) -> Step | None:
    """Return the transaction step of a request, or None if it is none. Raises UsageError if it is malformed."""
    if isinstance(request, StepRequest):
        return request.step
    if request.write and is_step(request.commands):
        return decode_step(request.commands, b"", b"")  # It was refused before it was decoded.
    return None

"""Keeps a store's latest slow requests, and feeds the samples of hot keys. One thread.

The compiled `Meter` times every request anyway, and calls this module only for a slow one or while a sample runs.

A *sample* counts the keys of all requests while one `nokv hot` runs (sample.py). A *step* is one command of a
transaction, such as a prewrite.
"""

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from nokv._ext.cluster.command import unpack_reads
from nokv._ext.cluster.protowire import RegionCommands
from nokv._ext.cluster.transaction import written_keys
from nokv._ext.rpc.metering import Meter
from nokv.cluster.mvcc.requests import CommitAtOnce
from nokv.cluster.raftstore.activity.sample import KEY_BYTES_MAX, KeySample, step_of
from nokv.cluster.raftstore.request import KvRequest, ReadRequest
from nokv.env import Clock
from nokv.errors import Busy, NoKVError

SLOW_REQUESTS_MAX = 256
"""Maximum number of slow requests that are kept. The oldest one is dropped first."""
SAMPLES_MAX = 4
"""Maximum number of samples that run at once. A further one is refused."""


@dataclass(slots=True)
class SlowRequest:
    """The fields of the message with the same name in diagnostics.proto."""

    time_ms: int
    duration_us: int
    kind: str
    key: bytes
    keys: int
    region_id: int
    client: str
    error: str


class RequestActivity:
    """Observes the requests that `meter` counts."""

    def __init__(self, meter: Meter, clock: Clock) -> None:
        self.slow: deque[SlowRequest] = deque(maxlen=SLOW_REQUESTS_MAX)
        self._meter = meter
        self._clock = clock
        self._samples: list[KeySample] = []
        meter.on_slow = self._was_slow

    @contextmanager
    def sampling(self) -> Iterator[KeySample]:
        """Count the keys of all requests until the block ends. Raises Busy if too many samples run."""
        if len(self._samples) >= SAMPLES_MAX:
            raise Busy(f"{SAMPLES_MAX} other commands are sampling this store's keys")
        sample = KeySample()
        self._samples.append(sample)
        self._meter.on_answer = self._answered
        try:
            yield sample
        finally:
            self._samples.remove(sample)
            if not self._samples:
                self._meter.on_answer = None

    def _answered(self, request: KvRequest, results: bytes, client: str) -> None:
        for sample in self._samples:
            sample.add(request, results, client)

    def _was_slow(
        self, request: KvRequest, group: RegionCommands, client: str, error: Exception | None, took_ns: int
    ) -> None:
        """Record a slow request. `group` is the message in which it has arrived."""
        try:
            kind, first_key, count = _describe(request)
        except NoKVError:  # The request has been refused for the same reason.
            kind, first_key, count = "invalid", b"", 0
        slow = SlowRequest(
            time_ms=self._clock.time_ms(),
            duration_us=took_ns // 1000,
            kind=kind,
            key=first_key[:KEY_BYTES_MAX],
            keys=count,
            region_id=group.key_regions[0] if group.key_regions else group.region_id,
            client=client,
            error="" if error is None else type(error).__name__,
        )
        self.slow.append(slow)


def _describe(request: KvRequest) -> tuple[str, bytes, int]:
    """Return the kind of a request, its first key and its number of keys."""
    if (step := step_of(request)) is not None:
        first = step.parts[0]
        count = sum(len(part.mutations) for part in step.parts)
        kind = "commit" if isinstance(first, CommitAtOnce) else first.kind.name.lower().replace("_", "-")
        return kind, first.first_key(b""), count

    if not isinstance(request, ReadRequest):
        keys = written_keys(request.commands)
        return "write", min(keys, default=b""), len(keys)

    reads = request.reads
    if not reads:  # The commands have not been unpacked. The empty bounds admit every key.
        reads, _all_gets = unpack_reads(request.commands, b"", b"")
    read = reads[0] if reads else b""
    if isinstance(read, bytes):
        return "get", read, len(reads)
    start, _end, _limit, _flags = read
    return "scan", start, len(reads)

"""A workload for an etcd cluster under faults, and the checks of its history, for simulated and real processes.

Every write is a transaction that also creates a key `log/NAME`. At the end, these keys show which writes took effect,
how often and at which revision, including writes whose response was lost. The writes are then replayed on a dict. The
history is linearizable if every response matches the dict at its revision and the order of revisions agrees with real
time.
"""

import asyncio
import random
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import accumulate, count, pairwise
from typing import Any, Protocol

from nokv.pb import etcd_pb2 as pb
from nokv.rpc.http2.status import RpcError, StatusCode

KEYS = [b"k/%d" % number for number in range(6)]
SPANS = [(b"k/", b"k0"), (b"k/", b"k0"), (b"k/1", b"k/4"), (b"k/2", b"")]
EXPECTED = (StatusCode.UNAVAILABLE, StatusCode.DEADLINE_EXCEEDED, StatusCode.OUT_OF_RANGE, StatusCode.CANCELLED)
TTL_S = 2


class Members(Protocol):
    ids: Sequence[int]

    async def call(self, node_id: int, method: str, request: Any) -> Any: ...
    async def watch(self, node_id: int, requests: Any, take: Callable[[Any], None], method: str = "Watch") -> None:
        """Pass each response of a stream to `take` until it ends, the task is cancelled or RpcError is raised."""


@dataclass
class Watched:
    request: Any
    responses: list[Any] = field(default_factory=list)


def within(request: Any, key: bytes) -> bool:
    return request.key <= key < (request.range_end or request.key + b"\0")


class Workload:
    def __init__(self, members: Members, seed: int, *, pause_s: float) -> None:
        self.members = members
        self.rng = random.Random(seed)
        self.pause_s = pause_s
        self.running = True
        self.revision = 1
        self.writes: dict[bytes, Any] = {}
        self.answers: list[tuple[float, float, Any, Any]] = []  # called, returned, request, response
        self.watched: list[Watched] = []
        self.compactions: set[int] = set()
        self.seen: Counter[str] = Counter()
        self._names = count()
        self._now = asyncio.get_running_loop().time

    async def run(self, clients: int = 4, watchers: int = 3) -> None:
        async def repeat(step: Callable[[], Any], pause_s: float) -> None:
            while self.running:
                try:
                    await step()
                except RpcError as error:
                    assert error.code() in EXPECTED, error
                    self.seen[error.code().name] += 1
                await asyncio.sleep(self.rng.uniform(0, 2 * pause_s))

        steps = [self._request] * clients + [self._watch] * watchers + [self._lease]
        await asyncio.gather(repeat(self._compact, 0.1), *(repeat(step, self.pause_s) for step in steps))

    async def _call(self, method: str, request: Any) -> Any:
        return await self.members.call(self.rng.choice(self.members.ids), method, request)

    def _past(self) -> int:
        return max(1, self.revision - self.rng.randrange(25))

    async def _request(self) -> None:
        rng, called = self.rng, self._now()
        if rng.random() < 0.4:
            key, end = rng.choice(SPANS)
            request = pb.RangeRequest(key=key, range_end=end, revision=rng.choice([0, 0, self._past()]))
            response = await self._call("Range", request)
        else:
            name = b"log/%d" % next(self._names)
            logged = {"request_put": {"key": name}}
            changes = [
                rng.choice(
                    [{"request_delete_range": {"key": key}}, *[{"request_put": {"key": key, "value": name}}] * 3]
                )
                for key in rng.sample(KEYS, rng.randint(1, 3))
            ]
            older = {"key": rng.choice(KEYS), "target": "MOD", "result": "LESS", "mod_revision": self.revision}
            request = self.writes[name] = pb.TxnRequest(compare=[older], success=[logged, *changes], failure=[logged])
            response = await self._call("Txn", request)
        self.answers.append((called, self._now(), request, response))
        self.revision = max(self.revision, response.header.revision)

    async def _compact(self) -> None:
        revision = self._past()
        self.compactions.add(revision)
        await self._call("Compact", pb.CompactionRequest(revision=revision))
        self.seen["compactions"] += 1

    async def _lease(self) -> None:
        called = self._now()
        lease = await self._call("LeaseGrant", pb.LeaseGrantRequest(TTL=TTL_S))
        renewals = self.rng.choice([0, 20])

        async def renewal() -> Any:
            yield pb.LeaseKeepAliveRequest(ID=lease.ID)

        while self.running:
            await asyncio.sleep(0.2)
            with suppress(RpcError, TimeoutError):
                if (renewals := renewals - 1) >= 0:
                    sent, answers = self._now(), []
                    async with asyncio.timeout(1):
                        node_id = self.rng.choice(self.members.ids)
                        await self.members.watch(node_id, renewal(), answers.append, "LeaseKeepAlive")
                    called = sent if answers and answers[0].TTL else called
                if (await self._call("LeaseTimeToLive", pb.LeaseTimeToLiveRequest(ID=lease.ID))).TTL < 0:
                    assert self._now() >= called + TTL_S, "a lease ended early"
                    self.seen["expiries"] += 1
                    return

    async def _watch(self) -> None:
        rng = self.rng
        key, end = rng.choice(SPANS)
        start = rng.choice([0, self._past(), self._past(), self.revision + 5])
        shape = {"prev_kv": rng.random() < 0.7, "filters": rng.choice([[], [], [0], [1]])}
        watched = Watched(pb.WatchCreateRequest(key=key, range_end=end, start_revision=start, **shape))
        self.watched.append(watched)

        async def requests() -> Any:
            yield pb.WatchRequest(create_request=watched.request)
            while True:
                yield pb.WatchRequest(progress_request={})
                await asyncio.sleep(0.2)

        with suppress(TimeoutError):
            async with asyncio.timeout(rng.choice([0.1, 0.3, 1.0, 3.0])):
                await self.members.watch(rng.choice(self.members.ids), requests(), watched.responses.append)

    async def check(self) -> None:
        """Check the history. Call this after the clients have stopped and the cluster has healed."""
        final = await self._settled()
        assert all(kv.version == 1 for kv in final.kvs), "a write took effect twice"
        revisions = {kv.key: kv.mod_revision for kv in final.kvs}
        assert sorted(revisions.values()) == list(range(2, final.header.revision + 1))
        model = Model([self.writes[name] for name in sorted(revisions, key=revisions.__getitem__)])
        returns = [answer[1] for answer in self.answers]
        highest = [1, *accumulate((answer[3].header.revision for answer in self.answers), max)]
        for called, _, request, response in self.answers:
            revision, before = response.header.revision, highest[bisect_left(returns, called)]
            if isinstance(request, pb.TxnRequest):
                assert revisions.get(request.failure[0].request_put.key) == revision, "an acknowledged write is lost"
                assert revision > before and response.succeeded == model.succeeded[revision]
            else:
                assert revision >= before, "a stale read"
                state = model.states[request.revision or revision]
                assert list(response.kvs) == [state[key] for key in sorted(state) if within(request, key)]
        for watched in self.watched:
            self.seen["events"] += check_watch(watched, model.events, self.compactions)
        self.seen.update(writes=len(revisions), answers=len(self.answers), watches=len(self.watched))

    async def _settled(self) -> Any:
        """Wait until all members are at the same revision, check that their hashes match, and return the log keys."""
        for _ in range(100):
            with suppress(RpcError):
                final = await self._call("Range", pb.RangeRequest(key=b"log/", range_end=b"log0"))
                found = [await self.members.call(i, "HashKV", pb.HashKVRequest()) for i in self.members.ids]
                if len({(one.hash_revision, one.compact_revision) for one in found}) == 1:
                    assert len({one.hash for one in found}) == 1, "the members differ"
                    return final
            await asyncio.sleep(0.2)
        raise AssertionError("the members do not come to one revision")


class Model:
    """The expected states, events and transaction outcomes, in lists that are indexed by revision."""

    def __init__(self, writes: list[Any]) -> None:
        self.states: list[dict[bytes, Any]] = [{}, {}]
        self.events: list[list[Any]] = [[], []]
        self.succeeded = [False, False]
        for revision, txn in enumerate(writes, 2):
            state, events, (compare,) = dict(self.states[-1]), [], txn.compare
            self.succeeded.append(state.get(compare.key, pb.KeyValue()).mod_revision < compare.mod_revision)
            for operation in txn.success[1:] if self.succeeded[-1] else ():
                key = operation.request_put.key or operation.request_delete_range.key
                old, new = state.pop(key, None), pb.KeyValue(key=key, mod_revision=revision)
                if operation.HasField("request_put"):
                    new.create_revision, new.version = (old.create_revision, old.version + 1) if old else (revision, 1)
                    new.value, state[key] = operation.request_put.value, new
                if old or new.version:
                    events.append(pb.Event(type="PUT" if new.version else "DELETE", kv=new, prev_kv=old))
            self.states.append(state)
            self.events.append(events)


def check_watch(watched: Watched, truth: list[list[Any]], compactions: set[int]) -> int:
    """Check the nine guarantees of a watch, and return the number of its events.

    As in etcd, an event at exactly the revision of a compaction may lack its previous value.
    """
    request, responses = watched.request, watched.responses
    if not responses:
        return 0
    assert responses[0].created
    assert all(a.header.revision <= b.header.revision for a, b in pairwise(responses)), "the header goes back"
    start = request.start_revision or responses[0].header.revision + 1
    reached, events, batches = start - 1, [], []
    for response in responses[1:]:
        if response.canceled:
            assert response.compact_revision > reached + 1, "cancelled although nothing that it needs is compacted"
            break
        if response.events:
            batches.append(response.events)
            events += response.events
        upto = response.events[-1].kv.mod_revision if response.events else response.header.revision
        first = response.events[0].kv.mod_revision if response.events else upto + 1
        assert first > reached, "bookmarkable: an event or a notice of progress lies before an earlier one"
        reached = upto

    def wanted(event: Any) -> bool:
        return within(request, event.kv.key) and event.type not in request.filters

    expected = [event for revision in truth[start : reached + 1] for event in revision if wanted(event)]
    got, due = ([(event.kv.mod_revision, event.kv.key) for event in some] for some in (events, expected))
    assert all(a[0] <= b[0] for a, b in pairwise(got)), "ordered"
    assert len(set(got)) == len(got), "unique"
    assert all(a[-1].kv.mod_revision != b[0].kv.mod_revision for a, b in pairwise(batches)), "atomic"
    assert all(map(wanted, events)), "filtered"
    assert got[:1] == due[:1], "resumable: it does not begin at its revision"
    assert got == due, "reliable: an event is missing"
    firsts = {batch[0].kv.mod_revision for batch in batches}
    for event, true in zip(events, expected, strict=True):
        assert (event.type, event.kv) == (true.type, true.kv), "is create: another value, version or create revision"
        if not request.prev_kv:
            assert not event.HasField("prev_kv")
        elif event.HasField("prev_kv") or event.kv.mod_revision not in firsts & compactions:
            assert event.prev_kv == true.prev_kv, "previous value"
    return len(events)

"""A simulated cluster of one store and two regions, and a client whose requests and answers are written down.

The regions meet at the key "m". Messages take a fixed time, and the client's pauses have no jitter.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable
from dataclasses import asdict
from functools import partial
from typing import Any

from nokv._ext.cluster.command import unpack_reads, unpack_results, unpack_writes
from nokv._ext.cluster.transaction import is_step
from nokv.client import AsyncClusterClient
from nokv.client.routing.attempt import Again
from nokv.client.txn.oracle import AHEAD
from nokv.cluster.mvcc.locks import is_lock, is_outcome
from nokv.cluster.mvcc.requests import (
    CheckStatus,
    Resolve,
    Step,
    StepGroup,
    StepKind,
    decode_answer,
    decode_step,
)
from nokv.errors import Indeterminate, KeyLocked, NoKVError
from tests.sim.cluster.clients import connect
from tests.sim.cluster.stage import Stage
from tests.sim.cluster.world import PAUSE_S, ClusterSim
from tests.support.steps import decoded_step

Send = Callable[[], Awaitable[Any]]
FLAGS = {"waits_for_locks": "waits", "records_outcome": "recorded", "lock_expired": "expired", "drops_family": "drops"}
SCAN_FLAGS = ("reverse", "keys", "versions", "locks", "families")


class _NoJitter(random.Random):
    def randrange(self, *_: Any) -> int:
        return 0


class _OneStore(ClusterSim):
    def __init__(self) -> None:
        super().__init__(3)
        for store in self.stores[1:]:
            self.stores.remove(store)
            del self.processes[store.node_id]
        self.links.delay_s = (0.001, 0.001)

    def _draw_options(self) -> None:
        super()._draw_options()
        self.coordinator_count, self.drift, self.read_lease, self.small_buffers = 1, 0.0, False, False

    async def _prepare(self) -> None:
        while not self.stores[0].serves:
            await asyncio.sleep(PAUSE_S)
        await self._patiently(b"m", partial(self.operator.split, key=b"m"))
        await connect(self.rpc, self.judge, self.coordinator_addresses, _NoJitter()).get(b"a")


def text(data: bytes | None) -> str:
    if data is None:
        return "none"
    return f"<{len(data)} bytes>" if len(data) > 16 else data.decode("ascii", "backslashreplace").replace("\0", "+")


def listed(words: list[str]) -> str:
    return " ".join(words if len(words) <= 6 else [words[0], f"and {len(words) - 1} more"])


class Transcript(Stage):
    """`db` is the client under test. The requests of `other` are not written down."""

    db: AsyncClusterClient
    other: AsyncClusterClient

    def __init__(self, sim: ClusterSim) -> None:
        super().__init__(sim)
        self.lines: list[str] = []
        self._off_loop: set[Any] = set()
        self._names: dict[int, str] = {}
        self._faults: list[tuple[str, Callable[[Send], Awaitable[Any]]]] = []

    async def client(self) -> AsyncClusterClient:
        db = connect(self.sim.rpc, self.sim.judge, self.sim.coordinator_addresses, _NoJitter())
        await db.get_many([b"a", b"z"])
        await db.backend.commit_id(db.backend.deadlines.deadline(None))
        return db

    async def begin(self) -> None:
        self.other, self.db = await self.client(), await self.client()
        sender = self.db.backend.sender
        sender.attempt = partial(self._attempt, sender.attempt)
        sender.control.timestamps = partial(self._timestamps, sender.control.timestamps)
        self._watch_the_thread()

    def _watch_the_thread(self) -> None:
        """Check that a call awaits `on_loop` before it needs the loop, as it must on a blocking caller's thread."""

        async def on_loop() -> None:
            self._off_loop.discard(asyncio.current_task())

        def needs_loop(function: Any, *arguments: Any, **options: Any) -> Any:
            assert asyncio.current_task() not in self._off_loop, f"{function} was called off the event loop"
            return function(*arguments, **options)

        backend = self.db.backend
        backend.deadlines.on_loop = on_loop
        for owner, name in ((backend.oracle._holds, "keep"), (backend.finishing, "start"), (backend.steps, "submit")):
            setattr(owner, name, partial(needs_loop, getattr(owner, name)))

    # -- for scripts --------------------------------------------------------------------------------------------------
    async def call(self, work: Awaitable[Any]) -> Any:
        """Await a call of the client, and write down its result or its error."""
        self._off_loop.add(task := asyncio.current_task())
        try:
            result = await work
        except NoKVError as error:
            first = getattr(error, "first", None)
            self.lines.append(f"=> {type(error).__name__}" + (f" on {text(first)}" if first else ""))
            return None
        finally:
            self._off_loop.discard(task)
        self.lines.append(f"=> {result!r}")
        return result

    def note(self, line: str) -> None:
        self.lines.append(f"({line})")

    def once(self, word: str, fault: Callable[[Send], Awaitable[Any]]) -> None:
        """Await `fault(send)` in place of the next request whose line contains `word`."""
        self._faults.append((word, fault))

    def before(self, word: str, work: Callable[[], Awaitable[Any]]) -> None:
        async def fault(send: Send) -> Any:
            await work()
            return await send()

        self.once(word, fault)

    def lose(self, word: str, *, arrives: bool, then: Callable[[], Awaitable[Any]] | None = None) -> None:
        """Break the connection of such a request, before or after it arrives."""

        async def fault(send: Send) -> Any:
            if arrives:
                await send()
            if then is not None:
                await then()
            raise Indeterminate("the connection broke")

        self.once(word, fault)

    def apart(self) -> None:
        """Make the client commit as if different stores led the regions."""
        self.db.backend.steps.on_one_store = lambda parts: False

    async def step(self, kind: StepKind, start_ts: int, key: bytes, **fields: Any) -> Any:
        backend = self.other.backend
        step = decoded_step(kind, start_ts, [(key, b"theirs" if kind is StepKind.PREWRITE else None)], **fields)
        return await backend.steps.one(key, step, backend.deadlines.deadline(None))

    async def lock(self, *keys: bytes, ttl_ms: int = 60_000, start_ts: int = 0, **fields: Any) -> int:
        """Lock the keys for a transaction of another client, and return its start_ts."""
        start_ts = start_ts or await self.other.timestamp()
        for key in keys:
            await self.step(StepKind.PREWRITE, start_ts, key, **{"primary": keys[0], "ttl_ms": ttl_ms, **fields})
        return start_ts

    async def write(self, pairs: dict[bytes, bytes]) -> None:
        await self.other.put_many(pairs)
        await self.cleaned_up(self.other)

    async def end(self) -> None:
        await self.cleaned_up(self.db)
        records = [record for _, record in self.leader().node.db.family("lock").scan()]
        locks, outcomes = sum(map(is_lock, records)), sum(map(is_outcome, records))
        if locks or outcomes:
            self.note(f"left: {locks} locks, {outcomes} outcomes")
        if not locks:
            self.note("data: " + listed([f"{text(key)}={text(value)}" async for key, value in self.other.scan()]))

    # -- writing down -------------------------------------------------------------------------------------------------
    async def _timestamps(self, ask: Any, count: int, timeout_s: float, hold_ms: int = 0, *purpose: int) -> int:
        self.lines.append(f"timestamps {count - AHEAD}, held for {hold_ms} ms")
        return await ask(count, timeout_s, hold_ms, *purpose)

    async def _attempt(self, attempt: Any, route: Any, commands: bytes, *, write: bool, **options: Any) -> Any:
        step = decode_step(commands, b"", b"") if write and is_step(commands) else None
        line = self._request(step, commands, write, options.get("read_ts", 0))
        at, send = len(self.lines), partial(attempt, route, commands, write=write, **options)
        self.lines.append(line)
        fault = next((one for one in self._faults if one[0] in line), None)
        try:
            if fault is not None:
                self._faults.remove(fault)
            reply, packed = await (send() if fault is None else fault[1](send))
        except Exception as error:
            self.lines[at] += f" -> {type(error.cause if isinstance(error, Again) else error).__name__}"
            raise
        results = [packed] if step is not None and not isinstance(step, StepGroup) else unpack_results(packed)
        if step is not None:
            outcomes = [decode_answer(one).outcome.name if isinstance(one, bytes) else "left out" for one in results]
            self.lines[at] += f" -> {listed(outcomes)}"
        elif any(isinstance(one, KeyLocked) for one in results):
            self.lines[at] += " -> LOCKED"
        return reply, packed

    def _request(self, step: Step | None, commands: bytes, write: bool, read_ts: int) -> str:
        if step is not None:
            return " | ".join(map(self._step, step.parts))
        if write:
            return "write " + listed([f"{text(key)}={text(value)}" for key, value in unpack_writes(commands)])
        reads, all_gets = unpack_reads(commands, b"", b"")
        line = "get " + listed([*map(text, reads)]) if all_gets else " | ".join(_scan(*read) for read in reads)
        return line + " at a timestamp" * bool(read_ts)

    def _step(self, step: Step) -> str:
        name = self._names.setdefault(step.start_ts, f"T{len(self._names) + 1}")
        words = [name, step.kind.name]
        words.append(listed([text(key) + (f"={text(value)}" if value else "") for key, value in step.mutations]))
        fields = asdict(step)
        details = [word for name, word in FLAGS.items() if fields.get(name)]
        if fields.get("expected_token") is not None:
            details.append("by stamp")
        if fields.get("primary"):
            details.append(f"primary {text(fields['primary'])}")
        for name, word in (("secondaries", "parallel"), ("checks", "by value")):
            if fields.get(name) is not None:
                details.append(f"{word} {listed([*map(text, fields[name])])}".strip())
        if fields.get("lock_ttl_ms"):
            details.append(f"lives {fields['lock_ttl_ms'] // 1000} s")
        if fields.get("expiries"):
            details.append(f"expiring {listed([*map(text, fields['expiries'])])}")
        if isinstance(step, Resolve):
            details.append("commits" if step.commit_ts else "rolls back")
        if isinstance(step, CheckStatus) and step.reader_ts:
            details.append("pushes")
        return " ".join(filter(None, words)) + (f" ({', '.join(details)})" if details else "")


def _scan(low: bytes, high: bytes, limit: int, flags: int) -> str:
    options = [name for bit, name in enumerate(SCAN_FLAGS) if flags >> bit & 1]
    return " ".join([f"scan [{text(low)}, {text(high)})", *([f"limit {limit}"] if limit else []), *options])


def transcribe(script: Callable[[Transcript], Awaitable[Any]]) -> list[str]:
    """Run the script in virtual time, and return its lines. Requests that are repeated in a row appear once."""
    sim = _OneStore()
    transcript = Transcript(sim)

    async def program() -> None:
        await transcript.begin()
        await script(transcript)
        await transcript.end()

    with sim.founded():
        sim.finish(script.__name__, program(), 120)
    lines = transcript.lines
    return [line for at, line in enumerate(lines) if not at or line != lines[at - 1] or line.startswith("=>")]

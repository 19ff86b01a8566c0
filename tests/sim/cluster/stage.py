"""A simulated cluster without faults, for scripts that decide what happens to each message of a client."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from nokv._ext.cluster.transaction import is_step
from nokv.client import AsyncClusterClient
from nokv.cluster.mvcc.requests import (
    Step,
    decode_step,
)
from nokv.cluster.mvcc.steps import scan_locks
from tests.sim.cluster.clients import connect
from tests.sim.cluster.world import ClusterSim

A, B, Z = b"0-ordered", b"3-ordered", b"9-ordered"
"""A and B are in one region, and Z in the other. One store leads both."""


class Tap:
    """Sees each request of a client. `intercept(steps, send)` may replace `await send()`."""

    def __init__(self, db: AsyncClusterClient) -> None:
        self.requests: list[str] = []
        self.intercept: Callable[[list[Step], Callable[[], Awaitable[Any]]], Awaitable[Any]] = lambda _, send: send()
        attempt = db.backend.sender.attempt

        def tapped(route: Any, commands: bytes, **options: Any) -> Awaitable[Any]:
            step = decode_step(commands, b"", b"") if is_step(commands) else None
            steps = [] if step is None else list(step.parts)
            plain = "write" if options["write"] else "read at" if options.get("read_ts") else "read"
            self.requests.append("+".join(sorted({one.kind.name for one in steps})) or plain)
            return self.intercept(steps, partial(attempt, route, commands, **options))

        db.backend.sender.attempt = tapped  # type: ignore[method-assign]
        self._db = db

    def apart(self) -> Tap:
        """Make the client commit as if different stores led the regions, so that it sends every step itself."""
        self._db.backend.steps.on_one_store = lambda parts: False  # type: ignore[method-assign]
        return self


class Stage:
    def __init__(self, sim: ClusterSim) -> None:
        self.sim = sim

    async def client(self) -> AsyncClusterClient:
        """Return a client that knows both routes, the cluster's format, and ids for its commits."""
        db = connect(self.sim.rpc, self.sim.judge, self.sim.coordinator_addresses, self.sim._rng())
        await db.get_many([A, Z])
        await db.backend.commit_id(db.backend.deadlines.deadline(None))
        return db

    async def cleaned_up(self, db: AsyncClusterClient) -> None:
        """Wait until the client and the stores have removed the locks and outcomes of its commits."""
        await db.backend.finishing.wait()
        while not all(store.node.store.cleanup.flush() for store in self.sim.stores if store.node is not None):
            await asyncio.sleep(0.05)

    def leader(self) -> Any:
        (store,) = {store for store, _ in self.sim.operator.leaders()}
        return store

    def locks(self) -> list[bytes]:
        return [key for key, _ in scan_locks(self.leader().node.db)]

    def log_work(self) -> tuple[int, int]:
        """Return the number of entries in the leader's logs, and of the syncs of all stores."""
        entries = sum(peer.log.last_index() for peer in self.leader().hosted())
        return entries, sum(
            store.node.store.storage.raftlog.syncs for store in self.sim.stores if store.node is not None
        )


def play(script: Callable[[Stage], Awaitable[Any]], *, limit_s: float = 60) -> Any:
    """Run the script in virtual time, and return its result."""
    sim = ClusterSim(3)  # its leaders stay together
    sim.borders = [b"5-"]

    async def program() -> Any:
        await asyncio.sleep(1.2)
        return await script(Stage(sim))

    with sim.founded():
        task = sim.judge.spawn(program())
        assert sim.until(limit_s, task.done)
        return task.result()

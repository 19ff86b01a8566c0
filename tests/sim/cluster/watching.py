"""The cluster simulator with watchers. Their changes must explain everything that the other clients were told.

- Every acknowledged put appears once, the puts of one call share a sequence, and sequences agree with real time.
- The replay of the changes up to the timestamp of any snapshot equals that snapshot.
- A watcher that is closed and resumed at random gets the same changes as one that stays open.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import pairwise

from nokv.errors import Unavailable
from nokv.raftstore.kv import undated
from tests.sim.cluster.clients import ACCOUNTS, OPENING, PADDING, SimClient, connect
from tests.sim.cluster.world import LAST_S, ClusterSim
from tests.sim.values import Violation

__all__ = ["WatchSim", "replayed"]

KEYS = [b"%d-watched-%d" % (number, copy) for number in (0, 3, 6, 9) for copy in range(2)]
PREFIX = b"3-"


def replayed(state, changes):
    """Apply the changes to a dictionary, and return it."""
    for change in changes:
        if change.kind == "put":
            state[change.key] = change.value
        elif change.kind == "delete":
            state.pop(change.key, None)
        else:
            for key in [key for key in state if change.key <= key and (change.end is None or key < change.end)]:
                del state[key]
    return state


@dataclass
class Seen:
    puts: list = field(default_factory=list)  # (call, return, pairs) of the acknowledged ones
    snapshots: list = field(default_factory=list)


class WatchClient(SimClient):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._table = [
            ("put", 8, self._put),
            ("transfer", 3, self._transfer),
            ("delete", 1, self._delete),
            ("snapshot", 2, self._snapshot),
        ]

    async def _put(self, db):
        told, rng, way = self.told, self.rng, self.rng.randrange(4)
        told.next_number += 1
        value = b"#%d" % told.next_number + PADDING * (rng.random() < 0.2)
        pairs, began_ns = dict.fromkeys(rng.sample(KEYS, 1 if way else 2), value), self.life.loop.now_ns
        if way:
            await db.put(*next(iter(pairs.items())), ttl=10**10 if way == 1 else None)
        else:
            await db.put_many(pairs)
        told.seen.puts.append((began_ns, self.life.loop.now_ns, pairs))

    async def _delete(self, db):
        if self.rng.random() < 0.5:
            await db.delete(self.rng.choice(KEYS))
        else:
            async with db.write_batch() as batch:
                for key in self.rng.sample(KEYS, 2):
                    batch.delete_range(prefix=key[:-1])
                batch.put(self.rng.choice(KEYS), b"after the delete")

    async def _snapshot(self, db):
        snapshot = await db.snapshot()
        self.told.seen.snapshots.append((snapshot.timestamp, {key: value async for key, value in snapshot.scan()}))


class WatchSim(ClusterSim):
    client_type = WatchClient

    def _run(self):
        self.told.seen, self.changes, self.resumed = Seen(), [], []
        self.finish("watching", self._begin(), LAST_S)
        return super()._run()

    async def _begin(self):
        db = connect(self.rpc, self.judge, self.coordinator_addresses, self._rng())
        self.watcher = await db.watch().__aenter__()
        self.position = self.watcher.sequence
        self.watching = [asyncio.create_task(work) for work in (self._stay(), self._come_and_go(db, self._rng()))]

    async def _stay(self):
        async for change in self.watcher:
            self.changes.append(change)

    async def _come_and_go(self, db, rng):
        while True:
            watcher = db.watch(prefix=PREFIX, after=self.position)
            with suppress(TimeoutError, Unavailable):
                async with asyncio.timeout(rng.uniform(0.05, 1)):
                    async for change in watcher:
                        self.resumed.append(change)
            watcher.close()
            self.position = watcher.sequence
            await asyncio.sleep(rng.choice((0, 0.1, 1)))

    async def _last_look(self):
        await super()._last_look()
        db = connect(self.rpc, self.judge, self.coordinator_addresses, self._rng())
        await db.put(PREFIX + b"last", b"", timeout_s=LAST_S)
        while not all(changes and changes[-1].key == PREFIX + b"last" for changes in (self.changes, self.resumed)):
            for task in self.watching:
                if task.done():
                    task.result()
            await asyncio.sleep(0.05)
        snapshot = await db.snapshot()
        self.told.seen.snapshots.append((snapshot.timestamp, {key: value async for key, value in snapshot.scan()}))
        self.watcher.close()
        self.watching[1].cancel()
        if any(one.sequence > other.sequence for one, other in pairwise(self.changes)):
            raise Violation("the sequences of the changes fall")
        if self.resumed != [change for change in self.changes if change.key.startswith(PREFIX)]:
            raise Violation("the resumed watcher has got other changes")
        self._check_snapshots()
        self._check_puts()

    def _check_snapshots(self):
        for timestamp, pairs in self.told.seen.snapshots:
            before = (change for change in self.changes if change.sequence <= timestamp)
            state = replayed(dict.fromkeys(ACCOUNTS, b"%d" % OPENING), before)
            if state != pairs:
                keys = [key for key in state | pairs if state.get(key) != pairs.get(key)]
                raise Violation(f"the replay differs from the snapshot at {timestamp} in {keys}")

    def _check_puts(self):
        puts = [change for change in self.changes if change.kind == "put" and change.value.startswith(b"#")]
        if repeated := [pair for pair, times in Counter((one.key, one.value) for one in puts).items() if times > 1]:
            raise Violation(f"the watcher has got {repeated[0]} twice")
        sequences = {(change.key, change.value): change.sequence for change in puts}
        spans = [peer.applied.undated for store in self.stores for peer in store.hosted()]
        dated = []
        for call_ns, return_ns, pairs in self.told.seen.puts:
            found = {sequences.get(pair) for pair in pairs.items()}
            if None in found or len(found) > 1:
                raise Violation(f"the watcher has got the acknowledged {pairs} at {found}")
            if not any(undated.covers(one, min(found)) for one in spans):
                dated.append((min(found), call_ns, return_ns))
        for sequence, call_ns, _ in dated:
            if any(return_ns < call_ns and other >= sequence for other, _, return_ns in dated):
                raise Violation(f"the put at {sequence} does not follow all that had returned before it began")

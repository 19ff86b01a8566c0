"""The cluster simulator with watchers. Their changes must explain everything that the other clients were told.

- Every acknowledged put appears once, the puts of one call share a sequence, and sequences agree with real time.
- The replay of the changes up to the timestamp of any snapshot equals that snapshot.
- Watchers that are closed and resumed, at once or after long pauses, get the same changes as one that stays open.
  Regions split, merge and move meanwhile, and old versions are swept as soon as the safe point allows.
- A watcher gets FellBehind only if its position was not renewed for the time of the retention, or if it lags by more
  than three retentions. Lag is measured in timestamps, so a clock that jumps forward adds to it.
- A cluster that is restored from a snapshot refuses every position of the first one.
"""

import asyncio
import random
from collections import Counter
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from itertools import groupby, pairwise
from unittest.mock import patch

import nokv
from nokv.client.cluster_backend import ClusterBackend
from nokv.client.txn.feed import RENEW_S, ChangeFeed
from nokv.client.txn.ordering import ChangeOrder
from nokv.cluster.coordinator import safepoint
from nokv.cluster.coordinator.write_leases import WriteLeases
from nokv.cluster.keyspace import disjoint
from nokv.cluster.raftstore.data.commit_index import CommitIndex
from nokv.cluster.raftstore.meta import undated
from nokv.cluster.raftstore.watch import watchers
from nokv.cluster.raftstore.watch.indexes import CommitIndexes
from nokv.cluster.timestamps import physical_ms
from nokv.errors import DeadlineExceeded, FellBehind, Unavailable
from tests.sim.cluster.clients import ACCOUNTS, OPENING, PADDING, SimClient, connect
from tests.sim.cluster.world import DRIFT, LAST_S, NS, PAUSE_S, ClusterSim
from tests.sim.values import Violation
from tests.support.fakes.executor import StepExecutor
from tests.support.knobs import knobs

RETENTION_S = 9
PROMISED_S = RETENTION_S * (1 - 2 * DRIFT) - RENEW_S
"""Clocks drift, and a new coordinator may only know of the renewal before the last."""
LAG_S_MAX = 3 * RETENTION_S
"""The renewal of a position that lags by more than this promises nothing."""
READ_HOLD_MS = 2_000
"""Other holds end after this time, so that the watchers decide the safe point."""
LONG_AFTER_S = RETENTION_S + 5
"""At this time after their start, the last watchers resume."""
SWEEP_S = 2.0
SMALL = {
    "client.txn.feed.READY_BYTES_MAX": 2000,
    "client.txn.ordering.COMMIT_BYTES_MAX": 1,
    "cluster.raftstore.data.commit_index.FILL_ENTRIES": 20,
    "cluster.raftstore.watch.indexes.FORGET_NS": NS,
    "cluster.raftstore.watch.watchers.AT_ONCE_ROWS_MAX": 2,
    "cluster.raftstore.watch.watchers.PAGE_BYTES_MAX": 150,
    "cluster.raftstore.watch.watchers.PAGE_ROWS_MAX": 4,
    "cluster.raftstore.watch.watchers.RANGE_LOCKS_MAX": 1,
}
"""Each seed takes about a third of these limits."""
KEYS = [b"%d-watched-%d" % (number, copy) for number in (0, 3, 6, 9) for copy in range(2)]
PREFIX = b"3-"
MANY = [b"3-many-%d" % number for number in range(5)]  # a commit that is larger than a small page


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

    def served_since(self, time_ns):
        """Stop with the faults. Other simulators check that clients are served afterwards, which takes much time."""
        return True

    async def _put(self, db):
        told, rng, way = self.told, self.rng, self.rng.randrange(4)
        told.next_number += 1
        value = b"#%d" % told.next_number + PADDING * (rng.random() < 0.2)
        pairs, began_ns = dict.fromkeys(rng.sample(KEYS, 1 if way else 2), value), self.life.loop.now_ns
        if not way and rng.random() < 0.5:
            pairs = dict.fromkeys(MANY, value)
        if way:
            await db.put(*next(iter(pairs.items())), ttl_ms=10**10 if way == 1 else None)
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


def _commits(changes, prefix=b""):
    """Return what each commit did to the keys with this prefix, however its range deletes were divided."""
    commits = []
    for sequence, group in groupby(changes, lambda change: change.sequence):
        keys, ranges = [], []
        for change in group:
            if not change.key.startswith(prefix):
                continue
            if change.kind != "delete_range":
                keys.append((change.key, change.value))
            elif any(change.covers(key) for key, _ in keys):
                raise Violation(f"a range delete at {sequence} comes after a change of its own commit that it covers")
            else:
                ranges.append((change.key, change.end or b""))
        if keys or ranges:
            commits.append((sequence, keys, disjoint(ranges)))
    return commits


class Follower:
    """A program with a client of its own, which stores its position and resumes from there."""

    def __init__(self, sim, name, prefix, position):
        self.name, self.prefix, self.position = name, prefix, position
        self.changes = []
        self.fell_behind = False
        self._sim = sim
        self._rng = sim._rng()
        self._kept_until_ns = sim.began_ns + PROMISED_S * NS
        self._db = connect(sim.rpc, sim.judge, sim.coordinator_addresses, sim._rng())
        renew = self._db.backend.renew_watch

        async def noted_renewal(position, *arguments):
            asked_ns = sim.loop.now_ns
            await renew(position, *arguments)
            newest_ts = max(
                (one.node.oracle.allocator.last for one in sim.coordinators if one.node is not None), default=0
            )
            if physical_ms(newest_ts) - physical_ms(position) > LAG_S_MAX * 1000:
                return
            if sim.loop.now_ns < self._kept_until_ns:  # what was lost before does not come back
                self._kept_until_ns = asked_ns + PROMISED_S * NS

        self._db.backend.renew_watch = noted_renewal

    @property
    def is_done(self):
        return self.fell_behind or bool(self.changes and self.changes[-1].key == PREFIX + b"last")

    async def read(self, for_s, pause_s=0.0):
        """Resume, take changes for this time with a pause after each, and close the watcher."""
        if self.is_done:
            return
        watcher = self._db.watch(prefix=self.prefix, after=self.position)
        try:
            with suppress(TimeoutError, Unavailable, DeadlineExceeded):
                async with asyncio.timeout(for_s):
                    async for change in watcher:
                        self.changes.append(change)
                        if pause_s:
                            await asyncio.sleep(pause_s)
        except FellBehind as error:
            if self._sim.loop.now_ns < self._kept_until_ns:
                raise Violation(f"the {self.name} watcher fell behind although its changes are kept: {error}") from None
            self.fell_behind = True
        watcher.close()
        self.position = watcher.sequence
        while self.changes and self.changes[-1].sequence > self.position:  # an unfinished commit comes again
            self.changes.pop()

    async def come_and_go(self, pauses_s):
        while not self.is_done:
            await self.read(self._rng.uniform(0.05, 1))
            await asyncio.sleep(self._rng.choice(pauses_s))

    async def come_late(self):
        await self.read(self._rng.uniform(0.05, 3))
        await self._sim.long_after.wait()
        await self.come_and_go((0,))

    async def read_slowly(self):
        """Fall far behind what the client has fetched, and resume at once."""
        await self.read(LONG_AFTER_S, pause_s=1.0)
        await self.come_and_go((0,))


class WatchSim(ClusterSim):
    client_type = WatchClient

    def run(self):
        draw = random.Random(f"watch {self.seed}")
        limits = {name: value for name, value in SMALL.items() if draw.random() < 1 / 3}
        with knobs(limits), patch.multiple(safepoint, HOLD_MS_MAX=READ_HOLD_MS, HOLD_STEP_S=1):
            report = super().run()
            if self.seed % 4 == 0:
                RestoredSim(self).check()
                report.faults["restores"] = 1
        report.faults["fell_behind"] = sum(follower.fell_behind for follower in self.followers)
        report.faults["collected"] = self.collected
        return report

    def _coordinator(self, number):
        process = super()._coordinator(number)
        process.config.watch_retention_s = RETENTION_S
        return process

    def _run(self):
        self.told.seen, self.changes = Seen(), []
        self.finish("watching", self._begin(), LAST_S)
        return super()._run()

    async def _begin(self):
        db = connect(self.rpc, self.judge, self.coordinator_addresses, self._rng())
        self.began_ns, self.long_after = self.loop.now_ns, asyncio.Event()
        self.watcher = await db.watch().__aenter__()
        position = self.watcher.sequence
        restless = Follower(self, "restless", PREFIX, position)
        self.followers, work = [restless], [self._stay(), self._sweep(), restless.come_and_go((0, 0.1, 1))]
        # The position of one watcher would keep the changes for another, so each seed has only one that lags.
        lagging = Follower(self, ("late", "pausing", "slow")[self.seed % 3], b"", position)
        self.followers.append(lagging)
        if lagging.name == "pausing":
            work.append(lagging.come_and_go((2, PROMISED_S - 1)))
        else:
            work.append(lagging.come_late() if lagging.name == "late" else lagging.read_slowly())
        self.watching = [asyncio.create_task(one) for one in work]

    async def _stay(self):
        async for change in self.watcher:
            self.changes.append(change)

    async def _sweep(self):
        while True:
            await asyncio.sleep(SWEEP_S)
            self._sweep_all()

    def _sweep_all(self):
        for process in self.stores:
            for peer in process.hosted() if process.serves else ():
                process.life.call_soon(process.node.store.garbage.sweep_now, peer, lambda: None)

    async def _last_look(self):
        await super()._last_look()
        await asyncio.sleep(max(0, LONG_AFTER_S - 1 - (self.loop.now_ns - self.began_ns) / NS))
        self._sweep_all()
        await asyncio.sleep(PAUSE_S)
        self.long_after.set()
        db = connect(self.rpc, self.judge, self.coordinator_addresses, self._rng())
        await db.put(PREFIX + b"last", b"", timeout_s=LAST_S)
        while not (self.changes[-1].key == PREFIX + b"last" and all(one.is_done for one in self.followers)):
            for task in self.watching:
                if task.done():
                    task.result()
            await asyncio.sleep(0.05)
        snapshot = await db.snapshot()
        self.told.seen.snapshots.append((snapshot.timestamp, {key: value async for key, value in snapshot.scan()}))
        self.watcher.close()
        for task in self.watching:
            task.cancel()
        first_ts = self.changes[0].sequence
        self.collected = any(peer.applier.collected_ts > first_ts for one in self.stores for peer in one.hosted())
        if any(one.sequence > other.sequence for one, other in pairwise(self.changes)):
            raise Violation("the sequences of the changes fall")
        self._check_snapshots()
        self._check_puts()
        for follower in self.followers:
            self._check_follower(follower)

    def _check_follower(self, follower):
        expected = self.changes
        if follower.fell_behind:
            expected = [change for change in expected if change.sequence <= follower.position]
        if _commits(follower.changes) != _commits(expected, follower.prefix):
            raise Violation(f"the {follower.name} watcher has got other changes after it resumed")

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


class RestoredSim(ClusterSim):
    """A new cluster with the data of one of the first cluster's snapshots, founded after that has ended."""

    def __init__(self, first):
        self._first = first
        self._positions = [first.watcher.sequence, *(follower.position for follower in first.followers)]
        self._wall_ms = physical_ms(max(self._positions)) + 1
        super().__init__(first.seed + 1_000_000)

    def _clock(self):
        clock = super()._clock()
        clock.wall_ms = self._wall_ms
        return clock

    def _found(self):
        _, self._backup = self.random.choice(self._first.told.seen.snapshots)
        with nokv.open("store", files=self.stores[0].files, executor=StepExecutor(inline=True)) as db:
            db.put_many(self._backup)
        super()._found()

    async def _prepare(self):
        while not all(store.serves for store in self.stores):
            await asyncio.sleep(PAUSE_S)

    def check(self):
        with self.founded():
            self.finish("the restored cluster", self._resume(), LAST_S)

    async def _resume(self):
        db = connect(self.rpc, self.judge, self.coordinator_addresses, self._rng())
        async with db.watch() as watcher:
            own_position = watcher.sequence
        await db.put(b"restored", b"", timeout_s=LAST_S)
        for position in self._positions:
            with suppress(FellBehind):
                await db.watch(after=position).__aenter__()
                raise Violation(f"the restored cluster has accepted the position {position} of the first")
        async with db.watch(after=own_position) as watcher:
            if (change := await anext(watcher)).key != b"restored":
                raise Violation(f"the restored cluster has replayed {change}")


# -- planted bugs -----------------------------------------------------------------------------------------------------
async def _keep_only_unfetched(feed, after_ts, keep=ChangeFeed._keep_changes):
    await keep(feed, feed._released_ts)


async def _never_founded(backend, deadline):
    return 0


def _end_fill_early(index, indexed, fill, batch, next_key, write_rows=CommitIndex.write_rows):
    write_rows(index, indexed, fill, batch, None)


def _page_claims_the_rest(view, waiter, found, locks, max_ts, page=watchers._page):
    return page(view, waiter, found._replace(next_row=None), locks, max_ts)


def _ignore_collection(self, peer, waiter, check=watchers.Watchers._check):
    with patch.object(peer.applier, "collected_ts", 0):
        check(self, peer, waiter)


def _keep_repeated(order, change, steps):
    if change.commit_ts > order.released_ts:
        order._keep(change)


WATCH_MUTANTS = {
    "locks_ignored": (watchers, "_resolved", lambda view, waiter, stored, max_ts: (max_ts, None)),
    "leases_go_on": (WriteLeases, "suspend", lambda self, until_ns: None),
    "position_not_held": (safepoint.SafePoint, "hold_position", lambda self, timestamp, *more: timestamp),
    "only_unfetched_kept": (ChangeFeed, "_keep_changes", _keep_only_unfetched),
    "collection_ignored": (watchers.Watchers, "_check", _ignore_collection),
    "restore_unnoticed": (ClusterBackend, "founded_ts", _never_founded),
    "fill_ends_early": (CommitIndex, "write_rows", _end_fill_early),
    "fill_skips_all_tables": (CommitIndexes, "_old_sequence", lambda self, after_ts: self._db.sequence),
    "page_claims_the_rest": (watchers, "_page", _page_claims_the_rest),
    "repeated_changes_kept": (ChangeOrder, "_add_if_new", _keep_repeated),
}


def run_watch(seed, mutant=""):
    """Run one schedule, with the planted bug of this name if there is one."""
    with patch.object(*WATCH_MUTANTS[mutant]) if mutant else nullcontext():
        return WatchSim(seed).run()

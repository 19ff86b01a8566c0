"""The cluster simulator with families and range deletes, interleaved with its faults, splits, merges and moves.

shelves   one transaction clears a plain range and a promoted family, and puts a new generation of keys into both:
          every snapshot shows exactly one whole generation, in both directions, and again later
slots     puts, gets and range deletes on two keys in different regions: each key is linearizable
tenants   a family is created, written and dropped: it never shows keys of an earlier one, and old handles are refused
"""

import asyncio
from typing import Any

import nokv
from nokv.client import AsyncClusterClient
from nokv.client.backend import Commit, Scan
from nokv.cluster.keyspace import PLAIN, Keyspace, family_prefix
from nokv.cluster.mvcc.ranges import RangeDeletes
from nokv.cluster.raftstore.offline import bootstrap
from nokv.engine.directory.mode import SEEDED, ModeRecord, write_mode
from nokv.errors import Indeterminate, NotFound
from nokv.rpc.region import Peer, Region
from tests.sim.cluster.clients import NOT_NOW, PADDING, SimClient
from tests.sim.cluster.operator import REGIONS_MAX, Operator
from tests.sim.cluster.world import ClusterSim
from tests.sim.values import Violation
from tests.support.fakes.executor import StepExecutor

ARCHIVE = Keyspace("archive", 16)
SHELF = [b"s-%d" % number for number in range(6)]
SHELVES = [(PLAIN, PLAIN.bounds(b"s-", b"s.")), (ARCHIVE, ARCHIVE.bounds(b"", b""))]
SLOTS = [b"t-1", b"t-8"]
BORDERS = [b"s-3", b"t-5", ARCHIVE.wrap(b"s-2"), family_prefix(257), b"s-1", ARCHIVE.wrap(b"s-4"), ARCHIVE.prefix]


def generation(number: int, mask: int) -> dict[bytes, bytes]:
    """Return the pairs of one generation. Each value records which keys the generation has."""
    value = b"%d %d" % (number, mask) + PADDING * (number % 4 == 3)
    return {key: value for at, key in enumerate(SHELF) if mask >> at & 1}


class RangeClient(SimClient):
    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._table = [row for row in self._table if row[0] == "transfer"]
        self._table += [
            ("restock", 4, self._restock),
            ("inventory", 6, self._inventory),
            ("slot", 12, self._slot),
            ("tenant", 2, self._tenant),
        ]

    async def _restock(self, db: AsyncClusterClient) -> None:
        self.told.next_number += 1
        pairs = generation(self.told.next_number, self.rng.randrange(1, 1 << len(SHELF)))
        writes = sorted((space.wrap(key), value) for space, _ in SHELVES for key, value in pairs.items())
        backend, began_s = db.backend, asyncio.get_running_loop().time()
        deadline = backend.deadlines.deadline(None)
        hold = await backend.begin(deadline)
        cleared = [bounds for _, bounds in SHELVES]
        await backend.commit(Commit(writes, {}, hold, began_s, False, cleared=cleared), deadline)

    async def _inventory(self, db: AsyncClusterClient) -> None:
        backend = db.backend
        hold = await backend.hold(backend.deadlines.deadline(None))
        seen = []
        for space, bounds in SHELVES:
            scan = Scan(*bounds, reverse=self.rng.random() < 0.5, follower=self.rng.random() < 0.3)
            seen.append({space.unwrap(key): value async for key, value in backend.scan(scan, hold, None)})
            await asyncio.sleep(self.rng.choice((0.0, 0.02, 0.3)))
            keys = [space.wrap(key) for key in SHELF]
            values = await backend.read_keys(keys, hold.timestamp, backend.deadlines.deadline(None), False)
            seen.append({key: value for key, value in zip(SHELF, values, strict=True) if value is not None})
        whole = generation(*map(int, next(iter(seen[0].values()), b"0 1").split()))
        if any(found != whole for found in seen):
            raise Violation(f"the shelves at {hold.timestamp} are {[{k: v[:12] for k, v in s.items()} for s in seen]}")

    async def _slot(self, db: AsyncClusterClient) -> None:
        told, choice, key = self.told, self.rng.random(), self.rng.choice(SLOTS)
        told.next_number += 1
        value = b"%d" % told.next_number
        argument = ("get",) if choice < 0.5 else ("put", value) if choice < 0.85 else ("delete",)
        calls = [told.history.begin(one, argument, self.number) for one in (SLOTS if choice >= 0.85 else [key])]
        self._open.update((id(call), call) for call in calls)
        found = None
        try:
            if argument[0] == "get":
                found = await db.get(key)
            elif argument[0] == "put":
                await db.put(key, value)
            else:
                await db.delete_range(prefix=b"t-")
            for call in calls:
                told.history.ok(call, found)
        except Indeterminate:
            for call in calls:
                told.history.unknown(call)
        except NOT_NOW:
            for call in calls:
                told.history.refused(call)
            raise
        finally:
            for call in calls:
                self._open.pop(id(call), None)

    async def _tenant(self, db: AsyncClusterClient) -> None:
        backend, deadline = db.backend, db.backend.deadlines.deadline
        space = await backend.create_family("tenant", deadline(None))
        try:
            await backend.write_one(space.wrap(b"%d" % self.number), b"%d" % space.id, None)
            values = {value async for _, value in backend.scan(Scan(*space.bounds(b"", b"")), None, None)}
            if values != {b"%d" % space.id}:
                raise Violation(f"family {space.id} holds {values}")
            await backend.drop_family("tenant", deadline(None))
        except NotFound:
            return  # another client was faster
        try:
            await backend.write_one(space.wrap(b"late"), b"", None)
        except NotFound:
            return
        raise Violation(f"family {space.id} took a write after its drop")


class RangeOperator(Operator):
    async def _split(self, store: Any, peer: Any) -> None:
        inside = [key for key in BORDERS if peer.region.contains(key) and key != peer.region.start_key]
        if inside and len(self.leaders()) < REGIONS_MAX:
            await self.split(store, peer.region, self.rng.choice(inside))


class RangeSim(ClusterSim):
    client_type = RangeClient

    def __init__(self, seed: int, **options: Any) -> None:
        super().__init__(seed, **options)
        self.operator = RangeOperator(self, self._rng())
        self.borders = BORDERS[seed % 2 : 3]

    def _found(self) -> None:
        """Create the first store by promoting a directory that holds the first generation."""
        first = self.stores[0]
        region = Region(1, peers=(Peer(101, first.node_id),))
        with nokv.open("store", files=first.files, executor=StepExecutor(inline=True), wal_retainers=("raft",)) as db:
            for family in (db, db.family(ARCHIVE.name, create=True)):
                family.put_many(generation(0, (1 << len(SHELF)) - 1))
            bootstrap.write_seed_catalog(db, region, first.node_id, [ARCHIVE.name])
            bootstrap.init_raft_seed(db, region)
        write_mode("store", ModeRecord(SEEDED, first.node_id, 1, 101), first.files)


RANGE_MUTANTS = {
    "a_split_cuts_no_range": ((RangeDeletes, "cut", lambda _: lambda self, at: []),),
    "range_locks_stop_nobody": ((RangeDeletes, "lock_in", lambda _: lambda self, *arguments: None),),
    "old_readers_see_new_tombstones": ((RangeDeletes, "_as_of", lambda _: lambda self, *arguments: self._newest()),),
    "dropped_families_take_writes": ((RangeDeletes, "check_not_dropped", lambda _: lambda self, keys, ts: None),),
}

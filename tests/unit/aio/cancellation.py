"""Cancels each method of a handle at each point where it waits."""

import asyncio
import contextlib
import inspect
import itertools
import types
from functools import partial

import nokv.aio

ROWS = {b"%d-row" % number: b"%d" % number for number in range(10)}  # The simulated cluster has a border at b"5-".
KEYS, PAIRS = list(ROWS), list(ROWS.items())
FIRST, LAST = KEYS[0], KEYS[-1]
LIMIT_S = 30


class Canceller:
    """Runs a call as a task, and cancels that when it suspends for the given time."""

    def __init__(self, point, *, waits):
        self._point, self._waits = point, waits
        self.task = None
        self.has_cancelled = False

    async def __call__(self, awaitable, *, waits=False):
        """Return True if the call was cancelled. With `waits`, its task has ended in any case."""
        reached = asyncio.get_running_loop().create_future()

        async def run():
            try:
                return await self._counted(awaitable.__await__(), reached)
            finally:
                if not reached.done():
                    reached.set_result(False)

        self.task = asyncio.create_task(run())
        self.has_cancelled = await reached and self.task.cancel()
        if waits or self._waits or not self.has_cancelled:
            await self.finish()
        return self.has_cancelled

    @types.coroutine
    def _counted(self, steps, reached):
        resume = partial(steps.send, None)
        for point in itertools.count(1):
            try:
                waited = resume()
            except StopIteration as end:
                return end.value
            if point == self._point:
                reached.set_result(True)  # The canceller runs before this task can be resumed.
            try:
                resume = partial(steps.send, (yield waited))
            except (asyncio.CancelledError, Exception) as error:
                resume = partial(steps.throw, error)

    async def finish(self):
        await asyncio.wait([self.task])
        assert self.task.cancelled() == self.has_cancelled
        if not self.has_cancelled:
            self.task.result()


async def check_store(db):
    """The rows are intact, no lock is left on them, and what a cancelled write has touched can be read."""
    assert await db.get_many(KEYS) == list(ROWS.values())
    await db.run(partial(rewrite, keys=[FIRST, LAST]))
    await db.count()


async def rewrite(txn, keys):
    for key in keys:
        txn.put(key, await txn.get(key))


async def in_transaction(db):
    async with db.transaction() as txn:
        await rewrite(txn, [FIRST, LAST])


async def in_batch(db):
    async with db.write_batch() as batch:
        batch.put_many(ROWS)


async def in_snapshot(db):
    async with db.snapshot() as snapshot:
        await snapshot.get(FIRST)


def batch_of(pairs):
    batch = nokv.WriteBatch()
    batch.put_many(pairs)
    return batch


READS = {
    "get": lambda db: db.get(FIRST),
    "get_many": lambda db: db.get_many(KEYS),
    "contains": lambda db: db.contains(LAST),
    "count": lambda db: db.count(),
}
OF_SNAPSHOTS = READS | {"iterator": lambda db: db.iterator()}
OF_TRANSACTIONS = READS | {
    "ttl": lambda db: db.ttl(FIRST),
    "setdefault": lambda db: db.setdefault(FIRST, b"other"),
    "pop": lambda db: db.pop(b"absent", None),
    "increment": lambda db: db.increment(FIRST, 0),
    "touch": lambda db: db.touch(FIRST),
}
OF_STORES = OF_TRANSACTIONS | {
    "get_versioned": lambda db: db.get_versioned(FIRST),
    "put": lambda db: db.put(FIRST, ROWS[FIRST]),
    "put with ttl_ms": lambda db: db.put(FIRST, ROWS[FIRST], ttl_ms=10**9),
    "put_many": lambda db: db.put_many(ROWS),
    "put_many in slices": lambda db: db.put_many(iter(PAIRS), atomic=False),
    "update": lambda db: db.update(ROWS),
    "delete": lambda db: db.delete(b"absent"),
    "delete_many": lambda db: db.delete_many([b"0-absent", b"absent"]),
    "delete_range": lambda db: db.delete_range(b"4-z", b"5-a"),
    "write": lambda db: db.write(batch_of(ROWS)),
    "run": lambda db: db.run(partial(rewrite, keys=[FIRST, LAST])),
    "transaction": in_transaction,
    "write_batch": in_batch,
    "snapshot": in_snapshot,
    "iterator": lambda db: db.iterator(),
    "family": lambda db: db.family("kept", create=True),
    "families": lambda db: db.families(),
    "sync": lambda db: db.sync(),
    "flush": lambda db: db.flush(),
    "refresh": lambda db: db.refresh(),
    "compact": lambda db: db.compact(FIRST, LAST),
}
ONLY_OF_CLUSTERS = {"timestamp": lambda db: db.timestamp()}
MOVES = {
    "next": (lambda cursor: cursor.next(), 1),
    "prev": (lambda cursor: cursor.prev(), -1),
    "seek": (lambda cursor: cursor.seek(KEYS[6]), 2),
    "seek_for_prev": (lambda cursor: cursor.seek_for_prev(KEYS[2]), -2),
    "seek_first": (lambda cursor: cursor.seek_first(), -4),
    "seek_last": (lambda cursor: cursor.seek_last(), 5),
}
UNUSED_NAMES = (f"family-{number}" for number in itertools.count())


async def store_call(call, db, cancel):
    await cancel(call(db))


async def snapshot_read(call, db, cancel):
    async with db.snapshot() as snapshot:
        await cancel(call(snapshot))
        assert await snapshot.get_many(KEYS) == list(ROWS.values())


async def transaction_call(call, db, cancel):
    async with db.transaction() as txn:
        await cancel(call(txn))
        await rewrite(txn, [FIRST, LAST])


async def transaction_end(name, db, cancel):
    txn = db.transaction()
    await rewrite(txn, [FIRST, LAST])
    await cancel(getattr(txn, name)())
    await txn.rollback()
    assert txn.closed


async def transaction_popitem(db, cancel):
    txn = db.transaction()
    await cancel(txn.popitem())
    assert await txn.get(LAST) == ROWS[LAST]
    await txn.rollback()


async def family_call(name, db, cancel):
    """These calls remove data, so each gets a family of its own."""
    family = await db.family(next(UNUSED_NAMES), create=True)
    await family.put_many(ROWS)
    await cancel(db.drop_family(family.name) if name == "drop_family" else getattr(family, name)())
    with contextlib.suppress(nokv.NotFound):
        assert await family.count() in (0, len(ROWS) - 1, len(ROWS))
        await db.drop_family(family.name)
    assert family.name not in await db.families()


async def declaration(db, cancel):
    """A later call continues the work of one that was cancelled."""
    name = next(UNUSED_NAMES)
    declare = partial(db.declare, name, key=(str, int), value=int, indexes={"second": "key.1"})
    await cancel(declare())
    numbers = await declare()
    await numbers.put(("a", 1), 2)
    assert await numbers.index("second").find(1) == (("a", 1), 2)
    await db.drop_family(name)


SCAN_STEPS = {  # each with the number of rows that it takes
    "fetch": (lambda rows: rows.fetch(8), 8),
    "__anext__": (anext, 1),
    "__await__": (lambda rows: rows, len(PAIRS)),
}


async def scan_step(name, db, cancel, *, within=lambda db: db):
    """A scan goes on where it was."""
    rows = within(db).scan(FIRST, LAST + b"\0")
    step, count = SCAN_STEPS[name]
    taken = 0 if await cancel(step(rows)) else count
    assert [pair async for pair in rows] == PAIRS[taken:]


async def scan_awaited_again(db, cancel):
    """The rows that a cancelled `await` has decoded come first in every later call."""
    rows = typed(db).scan(FIRST, LAST + b"\0")
    if await cancel(rows, waits=True):
        assert await rows.fetch(2) + await rows == PAIRS


async def scan_close(db, cancel):
    rows = db.scan()
    await anext(rows)
    await cancel(rows.close())
    await rows.close()
    assert await rows.fetch(1) == []


async def iterator_move(name, db, cancel):
    """An iterator stays where it was."""
    move, distance = MOVES[name]
    async with await db.iterator(FIRST, LAST + b"\0") as cursor:
        await cursor.seek(KEYS[4])
        at = 4 if await cancel(move(cursor)) else 4 + distance
        found = [cursor.item]
        while await cursor.next():
            found.append(cursor.item)
        assert found == PAIRS[at:]


async def handle_close(make, db, cancel):
    handle = await make(db)
    await cancel(handle.close())
    await handle.close()
    assert handle.closed


async def watcher_wait(db, cancel, *, within=lambda db: db, wait=anext):
    """A watcher loses no change, and wakes for the next one."""

    async def put_later():
        await asyncio.sleep(0)
        await db.put(b"watched", b"v")

    async with within(db).watch(prefix=b"watched") as changes:
        writing = asyncio.create_task(put_later())
        if await cancel(wait(changes)):
            assert (await anext(changes)).key == b"watched"
        await writing
        writing = asyncio.create_task(db.delete(b"watched"))
        assert (await anext(changes)).kind == "delete"
        await writing


async def watcher_start(db, cancel):
    changes = db.watch()
    await cancel(changes.__aenter__())
    changes.close()


def typed(db):
    return db.typed(key=bytes, value=bytes)


def cases_of(more_calls):
    cases = {f"store.{name}": partial(store_call, call) for name, call in (OF_STORES | more_calls).items()}
    cases |= {f"snapshot.{name}": partial(snapshot_read, call) for name, call in OF_SNAPSHOTS.items()}
    cases |= {f"transaction.{name}": partial(transaction_call, call) for name, call in OF_TRANSACTIONS.items()}
    cases |= {f"transaction.{name}": partial(transaction_end, name) for name in ("commit", "rollback")}
    cases |= {f"store.{name}": partial(family_call, name) for name in ("clear", "popitem", "drop_family")}
    cases |= {f"iterator.{name}": partial(iterator_move, name) for name in MOVES}
    for name in SCAN_STEPS:
        cases[f"scan.{name}"] = partial(scan_step, name)
        cases[f"typed scan.{name}"] = partial(scan_step, name, within=typed)
        cases[f"scan of a transaction.{name}"] = partial(scan_step, name, within=lambda db: db.transaction())
    return cases | {
        "store.declare": declaration,
        "transaction.popitem": transaction_popitem,
        "typed scan, awaited again": scan_awaited_again,
        "scan.close": scan_close,
        "iterator.close": partial(handle_close, lambda db: db.iterator()),
        "snapshot.close": partial(handle_close, lambda db: db.snapshot()),
        "watcher.__aenter__": watcher_start,
        "watcher.__anext__": watcher_wait,
        "watcher.poll": partial(watcher_wait, wait=lambda changes: changes.poll(None)),
        "typed watcher.__anext__": partial(watcher_wait, within=typed),
    }


CLUSTER_CASES = cases_of(ONLY_OF_CLUSTERS)


async def at_each_point(case, check):
    """Run `case(cancel)` until its call ends before the point at which it would be cancelled."""
    for waits in (False, True):
        for point in itertools.count(1):
            cancel = Canceller(point, waits=waits)
            async with asyncio.timeout(LIMIT_S):
                await case(cancel)
                await check()
                await cancel.finish()
            if not cancel.has_cancelled:
                break


async def run_cases(db, cases):
    await db.clear()
    await db.put_many(ROWS)
    for name, case in cases.items():
        try:
            await at_each_point(partial(case, db), partial(check_store, db))
        except BaseException as error:
            error.add_note(f"in the case {name}")
            raise


async def methods_without_a_case(db, cases):
    handles = {"store": db, "snapshot": db.snapshot(), "transaction": db.transaction(), "scan": db.scan()}
    handles |= {"iterator": await db.iterator(), "watcher": db.watch()}
    return {
        f"{kind}.{name}"
        for kind, handle in handles.items()
        for name, method in inspect.getmembers(type(handle), inspect.iscoroutinefunction)
        if not name.startswith("_")
    } - cases.keys()

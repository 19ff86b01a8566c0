"""Random programs over the whole API, one interpreter for blocking and asyncio stores, and a dict as their model."""

import contextlib
import copy
import inspect
import random
import time

import nokv
from nokv.cluster.keyspace import RESERVED

KEYS = [
    b"",
    b"a",
    b"a\0",
    b"ab",
    b"b",
    b"job:4",
    b"job:5",
    b"job:6",
    b"z",
    b"\xff",
    RESERVED + b"\0\0\0\1",
    b"\xff" * 3,
]
FAMILIES = [None, "other"]
HOUR_MS = 3_600_000

# Calls with wrong arguments, and the error that each must raise on every store.
MISUSE = [
    ("delete_range", ("",), {}, nokv.BytesRequired),
    ("delete_range", (0,), {}, nokv.BytesRequired),
    ("delete_range", (), {"prefix": None}, nokv.UsageError),
    ("delete_range", (b"b", b"a"), {}, nokv.UsageError),
    ("delete_range", (b"a",), {"prefix": b"a"}, nokv.UsageError),
    ("scan", ("",), {}, nokv.BytesRequired),
    ("scan", (b"b", b""), {}, nokv.UsageError),
    ("scan", (), {"limit": -1}, nokv.UsageError),
    ("scan", (), {"keys": False, "values": False}, nokv.UsageError),
    ("count", (b"b", b"a"), {}, nokv.UsageError),
    ("get", ("a",), {}, nokv.BytesRequired),
    ("get_many", ([b"a", None],), {}, nokv.BytesRequired),
    ("put", (b"a", None), {}, nokv.BytesRequired),
    ("put", (b"a", None), {"expect": 0}, nokv.BytesRequired),
    ("put", (b"a", b""), {"ttl_ms": 0}, nokv.UsageError),
    ("put", (b"a", b""), {"ttl": 1.5}, nokv.UsageError),
    ("put", (b"a", b""), {"expect": -1}, nokv.UsageError),
    ("put_many", ([(b"a", b""), (b"b",)],), {}, nokv.UsageError),
    ("put_many", ([],), {"ttl_ms": 0}, nokv.UsageError),
    ("delete", (1,), {}, nokv.BytesRequired),
    ("setdefault", (b"never written",), {}, nokv.BytesRequired),
    ("ttl", (b"never written",), {}, nokv.NotFound),
]


class Generator:
    """Draws the steps of a program. Every value is unique, so that each write changes what a reader sees."""

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.values = 0

    def key(self):
        return self.rng.choice(KEYS)

    def value(self):
        self.values += 1
        return b"%d" % self.values

    def range(self, *, exclusive=False):
        start, end = (key if self.rng.random() < 0.6 else None for key in sorted((self.key(), self.key())))
        if self.rng.random() < 0.7:
            return {"start": start, "end": end}
        return {"prefix": self.key()[:1]} | ({} if exclusive else {"start": start, "end": end})

    def write(self):
        ttl = self.rng.choice([None, HOUR_MS])
        put = "put", (self.key(), self.value()), {"ttl_ms": ttl}
        pairs = [(self.key(), self.value()) for _ in range(self.rng.randrange(7))]
        bounds = self.range(exclusive=True)
        erase = "delete_range", (), {"start": b""} if set(bounds.values()) == {None} else bounds
        return self.rng.choice([put, put, ("put_many", (pairs,), {}), ("delete", (self.key(),), {}), erase])

    def scan(self):
        options = {"reverse": self.rng.random() < 0.5, "limit": self.rng.choice([None, None, 0, 1, 3])}
        return "scan", (), self.range() | options | self.rng.choice([{}, {"keys": False}, {"values": False}])

    def read(self):
        keys = [self.key() for _ in range(3)]
        reads = [("get", (keys[0], b"?"), {}), ("get_many", (keys,), {}), ("count", (), self.range()), self.scan()]
        return self.rng.choice(reads)

    def call(self):
        derived = [
            ("pop", (self.key(),), {}),
            ("pop", (self.key(), None), {}),
            ("popitem", (), {}),
            ("ttl", (self.key(),), {}),
            ("setdefault", (self.key(), self.value()), {"ttl_ms": HOUR_MS}),
            ("put_many", ({self.key(): self.value() for _ in range(6)},), {"ttl_ms": HOUR_MS}),
        ]
        return self.rng.choice([self.write(), self.read(), self.rng.choice(derived)])

    def step(self):
        rng = self.rng
        moves = [("seek_first",), ("seek_last",), ("seek", self.key()), ("seek_for_prev", self.key())]
        moves = [rng.choice(moves), *(rng.choice([*moves, *[("next",), ("prev",)] * 6]) for _ in range(6))]
        steps = [
            *[(call, self.call()) for _ in range(5)],
            (call, ("ttl", (self.key(),), {})),
            (misuse, rng.randrange(len(MISUSE))),
            (scan_before_a_write, self.scan(), self.write()),
            (snapshot, self.write(), self.read()),
            (iterator, self.range(), self.write(), moves),
            (compare_and_set, self.key(), self.value(), rng.choice(["nothing", "put", "delete and put"])),
            (batch, [self.write() for _ in range(4)], rng.random() < 0.5),
            *[(transaction, self.key(), [self.call() for _ in range(6)], self.value(), rng.randrange(4))] * 2,
        ]
        return rng.choice(FAMILIES), *rng.choice(steps)


def program(seed, length):
    generator = Generator(seed)
    return [generator.step() for _ in range(length)]


# -- the interpreter --------------------------------------------------------------------------------------------------
async def done(result):
    return await result if inspect.isawaitable(result) else result


async def listed(rows):
    return [row async for row in rows] if hasattr(rows, "__aiter__") else list(rows)


@contextlib.asynccontextmanager
async def entered(manager):
    async with contextlib.AsyncExitStack() as stack:
        yield (
            await stack.enter_async_context(manager) if hasattr(manager, "__aenter__") else stack.enter_context(manager)
        )


async def keyspace(db, family):
    return db if family is None else await done(db.family(family))


async def outcome(target, name, args, options):
    """Return the result of a call, or the class of its error."""
    try:
        result = getattr(target, name)(*args, **options)
        result = await (listed(result) if name == "scan" else done(result))
    except nokv.NoKVError as error:
        return type(error)
    return result and 0 < result <= HOUR_MS + 60_000 if name == "ttl" else result


async def call(db, family, what):
    return await outcome(await keyspace(db, family), *what)


async def misuse(db, family, number):
    *what, error = MISUSE[number]
    return error if isinstance(db, Model) else await call(db, family, what)


async def scan_before_a_write(db, family, scan, write):
    target = await keyspace(db, family)
    rows = target.scan(**scan[2])
    await outcome(target, *write)
    return await listed(rows)


async def snapshot(db, family, write, read):
    view = db.snapshot()
    await call(db, family, write)
    async with entered(view):
        return await call(view, family, read)


async def iterator(db, family, bounds, write, moves):
    async with entered(await done((await keyspace(db, family)).iterator(**bounds))) as cursor:
        await call(db, family, write)
        seen = []
        for name, *args in moves:
            found = await outcome(cursor, name, args, {})
            seen.append((cursor.item, cursor.expires_at_ms is None) if found is True else found)
        return seen


async def compare_and_set(db, family, key, value, meanwhile):
    target = await keyspace(db, family)
    before, version = await done(target.get_versioned(key))
    if meanwhile == "delete and put":
        await done(target.delete(key))
    if meanwhile != "nothing":
        await done(target.put(key, before or value))
    written = await outcome(target, "put", (key, value), {"expect": version})
    return before, written if written is nokv.Conflict else written == (await done(target.get_versioned(key)))[1]


async def batch(db, family, writes, standalone):
    if standalone and not isinstance(db, Model):
        collected, handle = (
            nokv.WriteBatch(now_ms=lambda: time.time_ns() // 1_000_000),
            family and await keyspace(db, family),
        )
        for name, args, options in writes:
            getattr(collected, name)(*args, **options, family=handle)
        await done(db.write(collected))
        return
    async with entered(db.write_batch()) as collected:
        collected.put(b"discarded", b"")
        collected.clear()
        for name, args, options in writes:
            getattr(collected, name)(*args, **options, family=family)


async def transaction(db, family, key, calls, value, meanwhile):
    """Run a transaction. A concurrent write conflicts if the transaction read the key, but not if it only wrote it."""
    other = FAMILIES[family is None]
    txn = db.transaction()
    seen = [await done(txn.get(key, family=family))]
    if meanwhile < 2:
        await call(db, other if meanwhile else family, ("put", (key, value + b" outside"), {}))
    seen += [await outcome(txn, name, args, options | {"family": family}) for name, args, options in calls]
    txn.put(key, value, family=other)
    return seen, await outcome(txn, "commit", (), {}), await outcome(txn, "get", (key,), {})


async def run(db, steps):
    """Return the result of each step, and at the end the contents of both families."""
    await done(db.clear())
    await done((await done(db.family("other", create=True))).clear())
    results = [await step(db, family, *args) for family, step, *args in steps]
    return [*results, [await call(db, family, ("scan", (), {})) for family in FAMILIES]]


# -- the model --------------------------------------------------------------------------------------------------------
class ModelFamily:
    """The model of one family. `rows` maps a key to (value, ttl, version)."""

    def __init__(self):
        self.rows, self.writes = {}, 0

    def within(self, start=None, end=None, prefix=None):
        return sorted(
            k for k in self.rows if k >= (start or b"") and (end is None or k < end) and k.startswith(prefix or b"")
        )

    def get(self, key, default=None):
        return self.rows[key][0] if key in self.rows else default

    def get_many(self, keys):
        return [self.get(key) for key in keys]

    def get_versioned(self, key):
        return self.rows.get(key, (None, None, 0))[::2]

    def ttl(self, key):
        if key not in self.rows:
            raise nokv.NotFound("")
        return self.rows[key][1]

    def scan(self, reverse=False, limit=None, keys=True, values=True, **bounds):
        found = sorted(self.within(**bounds), reverse=reverse)[:limit]
        return [(key, self.get(key)) if keys and values else key if keys else self.get(key) for key in found]

    def count(self, **bounds):
        return len(self.within(**bounds))

    def iterator(self, **bounds):
        return contextlib.nullcontext(ModelIterator({key: self.rows[key] for key in self.within(**bounds)}))

    def put(self, key, value, ttl_ms=None, expect=None):
        if expect not in (None, self.get_versioned(key)[1]):
            raise nokv.Conflict("")
        self.writes += 1
        self.rows[key] = value, ttl_ms, self.writes
        return None if expect is None else self.writes

    def put_many(self, pairs, ttl_ms=None):
        for key, value in dict(pairs).items():
            self.put(key, value, ttl_ms)

    def delete(self, key):
        self.rows.pop(key, None)

    def delete_range(self, **bounds):
        for key in self.within(**bounds):
            self.delete(key)

    def clear(self):
        self.rows.clear()

    def pop(self, key, *default):
        if key not in self.rows and not default:
            raise nokv.NotFound("")
        return self.rows.pop(key, default)[0]

    def popitem(self):
        key = min(self.rows, default=None)
        return key, self.pop(key)

    def setdefault(self, key, default, ttl_ms=None):
        if key not in self.rows:
            self.put(key, default, ttl_ms)
        return self.get(key)


class ModelIterator:
    def __init__(self, rows):
        self.rows, self.key = rows, None

    def move(self, pick, test):
        self.key = pick(filter(test, self.rows), default=None)
        if self.key is not None:
            self.item, self.expires_at_ms = (self.key, self.rows[self.key][0]), self.rows[self.key][1]
        return self.key is not None

    def step(self, pick, test):
        if self.key is None:
            raise nokv.UsageError("")
        return self.move(pick, test)

    def seek_first(self):
        return self.seek(b"")

    def seek_last(self):
        return self.move(max, lambda _: True)

    def seek(self, target):
        return self.move(min, lambda key: key >= target)

    def seek_for_prev(self, target):
        return self.move(max, lambda key: key <= target)

    def next(self):
        return self.step(min, lambda key: key > self.key)

    def prev(self):
        return self.step(max, lambda key: key < self.key)


class Model(ModelFamily):
    def __init__(self):
        super().__init__()
        self.other = ModelFamily()

    def family(self, name, create=False):
        return self.other if name else self

    def snapshot(self):
        return copy.deepcopy(self)

    def transaction(self):
        return ModelTransaction(self)

    @contextlib.contextmanager
    def write_batch(self):
        txn = self.transaction()
        yield txn
        txn.commit()

    def __enter__(self):
        return self

    def __exit__(self, *_error):
        pass


class ModelTransaction:
    """Runs calls on a copy, and commits by running them again on the original. It conflicts if a result differs."""

    def __init__(self, db):
        self.db, self.copy, self.calls = db, db.snapshot(), []

    def __getattr__(self, name):
        def method(*args, family=None, **options):
            if self.calls is None:
                raise nokv.Closed("")
            result = getattr(self.copy.family(family), name)(*args, **options)
            self.calls.append((family, name, args, options, result))
            return result

        return method

    def clear(self):
        self.calls.clear()

    def commit(self):
        calls, self.calls = self.calls, None
        for db in (self.db.snapshot(), self.db):
            for family, name, args, options, result in calls:
                if getattr(db.family(family), name)(*args, **options) != result:
                    raise nokv.Conflict("")

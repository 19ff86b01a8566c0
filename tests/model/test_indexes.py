"""Every answer of an index equals a filtered and sorted scan of a dict, after any writes, builds and moves."""

import contextlib
import json
import random
from collections import Counter
from dataclasses import asdict, dataclass, field, replace
from functools import partial

import pytest

import nokv
from nokv._ext.typed.rows import encode_int
from nokv.admin.promotion.init import init
from nokv.admin.promotion.rollback import rollback
from nokv.api.schema.checking import check_indexes
from nokv.api.schema.driving import finish
from nokv.api.schema.procedures import drop_index, read_declaration, rebuild_index
from nokv.backup.create import create_from_database
from nokv.backup.restore import restore
from nokv.backup.transfer.directory import DirectoryRows
from nokv.local.cluster import LocalCluster
from nokv.local.first_start import first_start
from tests.counts import count
from tests.e2e.helpers.commands import ok
from tests.model.declared_stores import SHORT_MS, Handles, Killed, disturbed
from tests.support.following import following, hurry
from tests.support.knobs import drawn_from
from tests.support.knobs.table import DECLARED, ENGINE, SHARED

KEYS = range(1, 25)
GROUPS = ["", "a", "a\0", "b"]
NAMES = [None, None, "ß", "SS", "x", "X", *(f"n{number}" for number in range(12))]
SCORES = [None, -300, -1, 0, 7, 1 << 40]


@dataclass(frozen=True)
class Address:
    city: str = ""


@dataclass
class Item:
    id: int
    group: str
    name: str | None = None
    score: int | None = None
    tags: list[str] = field(default_factory=list)
    codes: list[int] = field(default_factory=list)
    address: Address = Address()
    text: str = ""


INDEXES = {
    "score": nokv.Index("group", "score"),
    "tag": nokv.Index("tags", "score"),
    "city": nokv.Index("address.city"),
    "name": nokv.Index("group", "name", unique=True, casefold=True),
    "code": nokv.Index("codes", unique=True),
}
VALUES = {
    "score": lambda item: {(item.group, item.score)},
    "tag": lambda item: {(tag, item.score) for tag in item.tags},
    "city": lambda item: {(item.address.city,)},
    "name": lambda item: {(item.group, item.name and item.name.casefold())},
    "code": lambda item: {(code,) for code in item.codes},
}
"""The values under which each index lists a record."""


def ordered(values):
    return tuple((value is not None, value) for value in values)


def duplicated(records):
    """Return the unique indexes in which two of these records have the same values."""
    owners = Counter(
        (name, values)
        for name, index in INDEXES.items()
        for item, _ in records.values()
        for values in VALUES[name](item)
        if index.unique and None not in values
    )
    return {name for (name, _), number in owners.items() if number > 1}


def stored(item):
    return json.dumps(asdict(item)).encode()


class Model:
    """`records` has each record with its expiry. The methods that write return the records that should follow."""

    def __init__(self, seed, folder, *, shared):
        self.rng = random.Random(seed)
        self.handles = Handles(self.rng, folder, shared=shared)
        self.records = {}
        self.added = set()
        self.ever_duplicated = set()  # since the present procedure has begun
        self.open()

    def open(self):
        self.handles.open()
        self.early = [db.family("items", create=True) for db in self.handles.all]
        self.declare_views()

    def declare_views(self):
        """Make views that name no index. They can read those that the family has now, even after a later rebuild."""
        self.views = {id(db): db.declare("items", key="id", value=Item) for db in self.handles.all}
        self.known = self.indexes("ready")

    def readable(self):
        return [name for name in self.indexes("ready") if name in self.known]

    def pick(self):
        """Choose the handle for the next calls."""
        self.db = self.handles.any()
        self.view = self.views[id(self.db)]

    def indexes(self, *states):
        declaration = finish(read_declaration(self.handles.any(), "items"))
        return [index.definition.name for index in declaration.indexes_in(*states)]

    def item(self, key=None):
        rng = self.rng
        key = rng.choice(KEYS) if key is None else key
        if key in self.records and rng.random() < 0.3:  # No indexed field changes.
            return replace(self.records[key][0], text="t" * rng.randrange(300))
        tags, codes = rng.choices(GROUPS, k=rng.randrange(4)), rng.choices(range(90), k=rng.choice([0, 0, 1, 2]))
        return Item(
            key, rng.choice(GROUPS), rng.choice(NAMES), rng.choice(SCORES), tags, codes, Address(rng.choice(GROUPS))
        )

    # -- writes -------------------------------------------------------------------------------------------------------
    def write(self):
        """Make one write, which must be refused if and only if it has a duplicate."""
        self.pick()
        ready, kept = self.indexes("ready"), self.indexes("ready", "building", "dropped")
        after = dict(self.records)
        ways = [self.put, self.put, self.put_many, self.put_raw, self.add, self.patch, self.touch, self.delete]
        ways += [self.delete_range, self.batch, self.raw_batch, self.transaction, self.transaction, self.load]
        try:
            self.rng.choice(ways)(after)
        except nokv.Duplicate as error:
            assert error.index in duplicated(after) and error.index in kept
        else:
            assert duplicated(after).isdisjoint(ready)
            self.records = after
            self.ever_duplicated |= duplicated(after)

    def put(self, after, view=None):
        item, ttl_ms = self.item(), self.handles.draw_ttl()
        after[item.id] = item, self.handles.expiry(ttl_ms)
        (self.view if view is None else view).put(item.id, item, ttl_ms=ttl_ms)

    def put_many(self, after):
        items, ttl_ms = [self.item() for _ in range(self.rng.randrange(5))], self.handles.draw_ttl()
        after.update({item.id: (item, self.handles.expiry(ttl_ms)) for item in items})
        self.view.put_many([(item.id, item) for item in items], ttl_ms=ttl_ms)

    def put_raw(self, after):
        item = self.item()
        after[item.id] = item, None
        self.rng.choice(self.early).put(encode_int(item.id), stored(item))

    def add(self, after):
        item = self.item(0)
        after[0] = item, None
        key = self.view.add(item)
        assert key not in self.added and key not in self.records
        self.added.add(key)
        after[key] = replace(after.pop(0)[0], id=key), None

    def patch(self, after, view=None):
        if after:
            key = self.rng.choice(sorted(after))
            name = self.rng.choice(["name", "score", "tags", "text"])
            fields = {name: getattr(self.item(key), name)}
            item, expiry = after[key]
            after[key] = replace(item, **fields), expiry
            assert (self.view if view is None else view).patch(key, **fields) == after[key][0]

    def touch(self, after):
        key, ttl_ms = self.rng.choice(KEYS), self.handles.draw_ttl()
        if key in after:
            after[key] = after[key][0], self.handles.expiry(ttl_ms)
        assert self.view.touch(key, ttl_ms=ttl_ms) == (key in after)

    def delete(self, after, view=None):
        key = self.rng.choice([*KEYS, *after])
        after.pop(key, None)
        (self.view if view is None else view).delete(key)

    def delete_range(self, after, view=None):
        start = self.rng.choice(KEYS)
        end = None if start > 20 else start + self.rng.randrange(1, 4)
        for key in [key for key in after if start <= key and (end is None or key < end)]:
            del after[key]
        (self.view if view is None else view).delete_range(start, end)

    def batch(self, after):
        with self.db.write_batch() as batch:
            for way in self.rng.choices([self.put, self.put, self.delete, self.delete_range], k=4):
                way(after, self.view.within(batch))

    def raw_batch(self, after):
        """Swap the unique values of two records, in a batch that names the family by its id."""
        if len(after) > 1 and self.handles.cluster is None:
            batch, keys = nokv.WriteBatch(), self.rng.sample(sorted(after), 2)
            items = [after[key][0] for key in reversed(keys)]
            for key, item in zip(keys, items, strict=True):
                after[key] = replace(item, id=key), None
                batch.put(encode_int(key), stored(after[key][0]), self.early[0].id)
            self.db.write(batch)

    def transaction(self, after):
        ready = self.readable()
        with self.db.transaction() as txn:
            view = self.view.within(txn)
            for way in self.rng.choices([self.put, self.put, self.patch, self.delete, self.delete_range], k=4):
                way(after, view)
                if ready and self.rng.random() < 0.6:
                    self.query(view, self.rng.choice(ready), after)

    def load(self, after):
        """Write as an import does."""
        if self.handles.cluster is None:
            rows = [(self.item(), self.handles.expiry(self.handles.draw_ttl())) for _ in range(3)]
            after.update({item.id: (item, expiry) for item, expiry in rows})
            DirectoryRows(self.db, "items").put_many([(encode_int(item.id), stored(item), at) for item, at in rows])

    def pass_time(self, passed_ms=None):
        if self.handles.cluster is None:
            self.handles.clock.advance_ms(self.rng.choice([1, SHORT_MS // 2]) if passed_ms is None else passed_ms)
            now_ms = self.handles.clock.time_ms()
            self.records = {key: row for key, row in self.records.items() if row[1] is None or row[1] > now_ms}

    # -- reads --------------------------------------------------------------------------------------------------------
    def read(self):
        self.pick()
        name = self.rng.choice(self.known or list(INDEXES))
        if name not in self.readable():  # One whose drop has not been announced may still answer, but not wrongly.
            with contextlib.suppress(nokv.NotFound):
                self.query(self.view, name, self.records)
        elif self.rng.random() < 0.8:
            self.query(self.view, name, self.records)
        else:
            records, view = self.records, self.view
            with self.db.snapshot() as snapshot:
                self.write()
                self.query(view.within(snapshot), name, records)

    def query(self, view, name, records):
        rng, index = self.rng, view.index(name)
        entries = [((*values, key), item) for key, (item, _) in records.items() for values in VALUES[name](item)]
        entries.sort(key=lambda entry: ordered(entry[0]))
        others = [(*values, item.id) for item in (self.item(), self.item()) for values in VALUES[name](item)]
        bounds = [entry for entry, _ in entries] + sorted(others, key=ordered)

        def keep(test):
            entries[:] = [(entry, item) for entry, item in entries if test(ordered(entry))]

        def bound():
            entry = rng.choice(bounds)
            return entry[: rng.randrange(1, len(entry) + 1)]

        arguments = {}
        way = rng.choice(["all", "prefix", "range", "find"]) if bounds else "all"
        if way in ("prefix", "find"):
            prefix = arguments["prefix"] = rng.choice(bounds)[:-1] if way == "find" else bound()
            keep(lambda entry: entry[: len(prefix)] == ordered(prefix))
            if way == "find":
                assert index.find(*prefix) == next(((item.id, item) for _, item in entries), None)
        elif way == "range":
            start, end = sorted([bound(), bound()], key=ordered)
            arguments = {"start": start, "end": end}
            keep(lambda entry: ordered(start) <= entry < ordered(end))
        assert index.count(**arguments) == len(entries), arguments

        reverse, limit = rng.random() < 0.5, rng.choice([None, None, 0, 1, 3])
        if entries and rng.random() < 0.3:
            after = arguments["after"] = rng.choice(entries)[0]
            keep(lambda entry: entry < ordered(after) if reverse else entry > ordered(after))
        items = [item for _, item in (entries[::-1] if reverse else entries)][:limit]
        scan = partial(index.scan, **arguments, reverse=reverse, limit=limit)
        assert list(scan()) == [(item.id, item) for item in items], scan
        assert list(scan(values=False)) == [item.id for item in items], scan

    def check(self):
        self.pick()
        assert dict(self.view.scan()) == {key: item for key, (item, _) in self.records.items()}
        assert finish(check_indexes(self.db, "items")) == []
        for name in self.readable():
            self.query(self.view, name, self.records)

    # -- changes of the indexes ---------------------------------------------------------------------------------------
    def change_indexes(self):
        """Build, rebuild or drop indexes, beside other calls. The procedure may be killed at any step."""
        rng, db, kept = self.rng, self.handles.any(), self.indexes("ready", "building")
        names = rng.sample(list(INDEXES), rng.randrange(1, 4))
        kill_share, writes_left = rng.choice([0, 0, 0.03, 0.2]), rng.choice([0, 5, 20])

        def disturb():
            nonlocal writes_left
            if rng.random() < kill_share:
                raise Killed
            if writes_left and rng.random() < 0.5:
                writes_left -= 1
                rng.choice([self.write, self.write, self.read, self.pass_time])()

        self.ever_duplicated = duplicated(self.records)
        try:
            with disturbed(disturb):
                if kept and rng.random() < 0.2:
                    finish(drop_index(db, "items", rng.choice(kept)))
                elif kept and rng.random() < 0.2:
                    finish(rebuild_index(db, "items", rng.choice(kept)))
                else:
                    db.declare("items", key="id", value=Item, indexes={name: INDEXES[name] for name in names})
                    assert set(names) <= set(self.indexes("ready"))
        except nokv.Duplicate as error:
            assert error.index in self.ever_duplicated
        except Killed:
            pass
        if rng.random() < 0.6:
            self.declare_views()
        elif self.handles.shared and self.handles.cluster is None:
            self.write_in_new_handle()
        assert duplicated(self.records).isdisjoint(self.indexes("ready"))

    def write_in_new_handle(self):
        """Delete a record in a new handle, which knows a declaration that the others may not have been told of."""
        if self.records:
            key = self.rng.choice(sorted(self.records))
            with nokv.open(self.handles.path, shared=True, clock=self.handles.clock) as db:
                db.family("items").delete(encode_int(key))
            self.records = {other: row for other, row in self.records.items() if other != key}
        for name in self.known:
            self.pick()
            with contextlib.suppress(nokv.NotFound):
                self.query(self.view, name, self.records)

    def steps(self, number):
        weights = {self.write: 20, self.read: 8, self.pass_time: 3, self.change_indexes: 2, self.check: 1}
        for step in self.rng.choices(list(weights), list(weights.values()), k=number):
            step()

    # -- moves --------------------------------------------------------------------------------------------------------
    @contextlib.contextmanager
    def closed(self):
        self.pass_time(SHORT_MS)
        self.handles.close()
        yield self.handles
        self.open()
        self.check()

    def reopen(self):
        self.handles.any().compact()
        self.handles.close()
        self.open()

    def restore_backup(self):
        place = self.handles.new_path()
        create_from_database(self.handles.any(), place)
        with self.closed() as handles:
            handles.path = handles.new_path()
            restore(place, handles.path)

    def restore_moment(self):
        place = self.handles.new_path()
        with following(self.handles.path, place) as follower:
            self.steps(15)
            moment, records, added = follower.moment(), self.records, set(self.added)
            self.steps(5)
        self.records, self.added = records, added
        with self.closed() as handles:
            handles.path = handles.new_path()
            restore(place, handles.path, at=moment)

    def promote_and_return(self):
        with self.closed() as handles:
            init(seed := handles.path)
            if self.rng.random() < 0.5:
                rollback(seed)
            else:
                handles.path = handles.new_path()
                ok("migrate", "collapse", "--db", seed, "--workdir", handles.path)

    def serve_and_collapse(self):
        with contextlib.ExitStack() as stack:
            with self.closed() as handles:
                init(handles.path, store_id=1, region_id=1, peer_id=101)
                cluster = LocalCluster.create(handles.new_path(), meta_roots=1, stores=1, seed=handles.path)
                stack.callback(cluster.stop_all)
                first_start(cluster, [(1, 101)], seeded=True)
                handles.cluster = cluster
            self.steps(120)
            with self.closed() as handles:
                handles.cluster, handles.path = None, handles.new_path()
                ok("migrate", "collapse", "--db", cluster.coordinator_addresses[0], "--workdir", handles.path)


def run(seed, folder, choose_move):
    model = Model(seed, folder, shared=seed % 2 == 1)
    with contextlib.closing(model.handles):
        model.change_indexes()
        model.steps(100)
        choose_move(model)()
        model.steps(100)
        model.check()


@pytest.mark.sample(1)
@pytest.mark.counted
@pytest.mark.parametrize("seed", range(count(4, 60, 3000)))
@drawn_from(DECLARED, ENGINE, SHARED)
def test_in_a_directory(seed, memory_path, monkeypatch):
    hurry(monkeypatch)
    moves = ["restore_moment", "promote_and_return", "restore_backup", "reopen", "restore_moment"]
    run(seed, memory_path, lambda model: getattr(model, moves[seed % len(moves)]))


@pytest.mark.e2e
@pytest.mark.long(ci=True)
@pytest.mark.parametrize("seed", range(count(2, 2, 40)))
@drawn_from(DECLARED)
def test_through_a_cluster_and_back(seed, tmp_path):
    run(seed, tmp_path, lambda model: model.serve_and_collapse)

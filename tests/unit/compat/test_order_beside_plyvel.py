"""Random programs with comparators give the same results here and in plyvel. Hypothesis shrinks any difference."""

import tempfile
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

import nokv.compat.plyvel as ours
from nokv.compat import order
from tests.counts import count
from tests.unit.compat.orders import IN_MEMORY, KEYS, ORDERS

plyvel = pytest.importorskip("plyvel")
PAIRS = st.lists(st.tuples(KEYS, st.none() | st.binary(max_size=4)), max_size=8)
BOUNDS = st.fixed_dictionaries(
    {"reverse": st.booleans(), "include_start": st.booleans(), "include_stop": st.booleans()},
    optional={"start": KEYS, "stop": KEYS},
)
PREFIXES = st.sampled_from([b"", b"a", b"A", b"7", b"\xff"])


NO_ANSWER = "SystemError"


def entries(it: Any) -> Any:
    """Return the entries, or NO_ANSWER if plyvel 1.5.1 fails by stripping a prefix from a shorter key.

    Such keys can be in range when the order is not bytewise.
    """
    try:
        return list(it)
    except SystemError:
        return NO_ANSWER


class Both(RuleBasedStateMachine):
    """`self.dbs` are plyvel's and ours. The rules read and write both, but compact and reopen only ours.

    LevelDB must have no tables to compact in the background. Its thread would need the GIL to call the comparator,
    and plyvel holds the GIL while `close` waits for that thread.
    """

    @initialize(name=st.sampled_from(sorted(ORDERS)))
    def begin(self, name: str) -> None:
        self.directories = [tempfile.TemporaryDirectory(dir=IN_MEMORY) for _ in range(2)]
        self.compare, self.name = ORDERS[name], name.encode()
        self.stride, order.STRIDE = order.STRIDE, 1 << 5  # labels run out soon
        self.snapshots: list[list[Any]] = []
        self.dbs = [self.open(plyvel, self.directories[0].name), self.open(ours, self.directories[1].name)]

    def open(self, module: Any, path: str) -> Any:
        return module.DB(path, create_if_missing=True, comparator=self.compare, comparator_name=self.name)

    def same(self, answers: Any) -> None:
        theirs, mine = answers
        assert theirs in (mine, NO_ANSWER)

    @rule(pairs=PAIRS)
    def write(self, pairs: list[tuple[bytes, bytes | None]]) -> None:
        for db in self.dbs:
            for key, value in pairs:
                db.delete(key) if value is None else db.put(key, value)

    @rule(pairs=PAIRS, more=PAIRS, transaction=st.booleans(), raises=st.booleans(), prefix=PREFIXES)
    def batch(self, pairs: Any, more: Any, transaction: bool, raises: bool, prefix: bytes) -> None:
        sizes = []
        for db in self.dbs:
            second = db.write_batch()
            for key, value in more:
                second.delete(key) if value is None else second.put(key, value)
            try:
                with db.prefixed_db(prefix).write_batch(transaction=transaction) as batch:
                    for key, value in pairs:
                        batch.delete(key) if value is None else batch.put(key, value)
                    batch.append(second)
                    sizes.append(batch.approximate_size())
                    if raises:
                        raise ZeroDivisionError
            except ZeroDivisionError:
                pass
        self.same(sizes)

    @rule(key=KEYS, prefix=PREFIXES)
    def get(self, key: bytes, prefix: bytes) -> None:
        self.same([db.prefixed_db(prefix).get(key, 1) for db in self.dbs])
        for pair in self.snapshots:
            self.same([snapshot.get(key, 1) for snapshot in pair])

    @rule(bounds=BOUNDS, prefix=PREFIXES, data=st.data())
    def iterate(self, bounds: dict[str, Any], prefix: bytes, data: Any) -> None:
        sources = data.draw(st.sampled_from([self.dbs, [db.prefixed_db(prefix) for db in self.dbs], *self.snapshots]))
        if bounds["reverse"]:  # the second quirk of test_plyvel.py: a range of its start alone
            forward = list(sources[1].iterator(**{**bounds, "reverse": False}, include_value=False))
            start = bounds.get("start", b"")
            if len(forward) == 1 and self.compare(prefix + forward[0], prefix + start) == 0:
                return
        self.same([entries(source.iterator(**bounds)) for source in sources])

    @rule(prefix=PREFIXES)
    def prefixes(self, prefix: bytes) -> None:
        self.same([list(db.iterator(prefix=prefix)) for db in self.dbs])
        self.same([entries(db.prefixed_db(prefix).snapshot()) for db in self.dbs])

    @rule(moves=st.lists(st.sampled_from(["next", "prev", "start", "stop"]) | KEYS, max_size=12))
    def walk(self, moves: list[str | bytes]) -> None:
        for reverse in (False, True):
            answers: list[list[object]] = []
            for db in self.dbs:
                it, found = db.iterator(reverse=reverse), []
                for move in moves:
                    if move == "next":
                        found.append(next(it, None))
                    elif move == "start":
                        it.seek_to_start()
                    elif move == "stop":
                        it.seek_to_stop()
                    elif move == "prev":
                        try:
                            found.append(it.prev())
                        except StopIteration:
                            found.append(None)
                    else:
                        it.seek(move)
                it.close()
                answers.append(found)
            self.same(answers)

    @rule(moves=st.lists(st.sampled_from(["next", "prev", "first", "last"]) | KEYS, max_size=12))
    def raw_walk(self, moves: list[str | bytes]) -> None:
        answers: list[list[object]] = []
        for module, db in zip((plyvel, ours), self.dbs, strict=True):
            found: list[object] = []
            with db.raw_iterator() as it:
                steps = {"next": it.next, "prev": it.prev, "first": it.seek_to_first, "last": it.seek_to_last}
                for move in moves:
                    try:
                        if isinstance(move, bytes):
                            it.seek(move)
                        else:
                            steps[move]()
                        found.append(it.item() if it.valid() else None)
                    except module.IteratorInvalidError:
                        found.append("invalid")
            answers.append(found)
        self.same(answers)

    @rule()
    def snapshot(self) -> None:
        self.snapshots.append([db.snapshot() for db in self.dbs])

    @precondition(lambda self: self.snapshots)
    @rule()
    def release(self) -> None:
        for snapshot in self.snapshots.pop(0):
            snapshot.close()

    @rule(start=st.none() | KEYS, stop=st.none() | KEYS)
    def compact(self, start: bytes | None, stop: bytes | None) -> None:
        self.dbs[1].compact_range(start=start, stop=stop)

    @rule()
    def reopen(self) -> None:
        self.snapshots.clear()
        self.dbs[1].close()
        self.dbs[1] = self.open(ours, self.directories[1].name)

    @invariant()
    def agree(self) -> None:
        if hasattr(self, "dbs"):
            self.same([list(db) for db in self.dbs])
            for pair in self.snapshots:
                self.same([list(snapshot) for snapshot in pair])

    def teardown(self) -> None:
        for db in getattr(self, "dbs", []):
            db.close()
        for directory in getattr(self, "directories", []):
            directory.cleanup()
        order.STRIDE = getattr(self, "stride", order.STRIDE)


TestBoth = pytest.mark.counted(Both.TestCase)
TestBoth.settings = settings(
    max_examples=count(40, 300, 5000), stateful_step_count=20, deadline=None, suppress_health_check=list(HealthCheck)
)

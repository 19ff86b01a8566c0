"""Half-read scans and iterators, interleaved with every kind of write, flush and compaction, against a dict.

A step is one write, one move of an open reader, or one fresh read. For a long run:

    python tests/model/test_interleaved.py STEPS [FIRST_SEED]
"""

import itertools
import random
import sys
from bisect import bisect_left

import pytest

import nokv
from tests.counts import sampled
from tests.support.fakes.clock import FakeClock
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.files import CrashFiles
from tests.support.knobs import drawn_from
from tests.support.knobs.table import ENGINE

KEYS = [b"%03d" % number for number in range(400)]
STEPS = 5000  # per seed
NEVER = float("inf")


class Program:
    def __init__(self, seed):
        self.rng = rng = random.Random(seed)
        self.clock = FakeClock()
        self.db = nokv.open(
            "db",
            files=CrashFiles(),
            clock=self.clock,
            executor=StepExecutor(inline=rng.random() < 0.7),
            durability="process",
            families=["other"],
            write_buffer_bytes=rng.choice([200_000, 1 << 22]),
            l0_files_trigger=rng.choice([2, 16]),
            table_bytes=rng.choice([4000, 1 << 20]),
            block_bytes=rng.choice([256, 4096]),
            block_cache_bytes=rng.choice([0, 1 << 20]),
            value_file_threshold=rng.choice([0, 0, 5]),
        )
        self.spaces = [(self.db, None, {}), (self.db.family("other"), "other", {})]  # key -> (value, expiry)
        self.readers = []  # generators; each step of one moves a reader and checks it
        self.values = (b"%d" % number for number in itertools.count())
        self.ttls = rng.choice([[None], [None, None, 5]])
        self.exports = 0
        weights = {self.put: 250, self.advance: 450, self.look: 120, self.begin: 60, self.delete: 50, self.tick: 10}
        weights |= {self.fill: 15, self.clear: 10, self.batch: 10, self.commit: 10, self.maintain: rng.choice([1, 4])}
        # Each seed omits some kinds of step, because a bug may need a state that one of them would always destroy.
        for step in (self.look, self.delete, self.batch, self.commit, self.put, self.maintain):
            weights[step] *= rng.random() < 0.6
        weights[self.rebuild] = 4
        self.steps = [step for step, weight in weights.items() for _ in range(weight)]

    def run(self, steps):
        for number, step in enumerate(self.rng.choices(self.steps, k=steps)):
            step(*self.spaces[self.rng.random() < 0.2])
            self.db._wal.check()
            if number % 20 == 0:
                self.db._view.mem.check()
        for target, _, held in self.spaces:
            assert list(target.scan()) == self.pairs(held)
        self.db.close()

    def stretch(self):
        first = self.rng.randrange(len(KEYS))
        return KEYS[first : first + self.rng.choice([3, 30, 100, 300])]

    def pairs(self, held, keys=KEYS):
        now = self.clock.time_ms()
        return [(key, found[0]) for key in keys if (found := held.get(key)) and found[1] > now]

    def put(self, target, _family, held):
        key, value, ttl = self.rng.choice(KEYS), next(self.values), self.rng.choice(self.ttls)
        target.put(key, value, ttl_ms=ttl)
        held[key] = value, NEVER if ttl is None else self.clock.time_ms() + ttl

    def delete(self, target, _family, held):
        for key in self.stretch()[:30] if self.rng.random() < 0.1 else [self.rng.choice(KEYS)]:
            target.delete(key)
            held.pop(key, None)

    def fill(self, target, _family, held):
        keys, value = self.stretch()[:: self.rng.choice([1, 2, 3])], next(self.values)
        target.put_many([(key, value) for key in keys])
        held.update(dict.fromkeys(keys, (value, NEVER)))

    def clear(self, target, _family, held, **family):
        keys = self.stretch()
        target.delete_range(keys[0], keys[-1] + b"\0", **family)
        for key in keys:
            held.pop(key, None)

    def rebuild(self, target, family, held):
        """Empty a range, and put keys into it from inside a loop over a scan."""
        self.clear(target, family, held)
        self.put(target, family, held)
        order = self.rng.choice([1, -1])
        for _ in self.walk(target.scan(reverse=order < 0), self.pairs(held)[::order]):
            self.put(target, family, held)
        assert list(target.scan()) == self.pairs(held)

    def mixed(self, writer, family, held):
        for _ in range(self.rng.randrange(1, 6)):
            key, choice = self.rng.choice(KEYS), self.rng.random()
            if choice < 0.15:
                self.clear(writer, None, held, family=family)
            elif choice < 0.4:
                writer.delete(key, family=family)
                held.pop(key, None)
            else:
                held[key] = next(self.values), NEVER
                writer.put(key, held[key][0], family=family)

    def batch(self, _target, family, held):
        with self.db.write_batch() as batch:
            self.mixed(batch, family, held)

    def commit(self, _target, family, held):
        """The scans of a transaction stay open across its later writes, and must not show them."""
        with self.db.transaction() as txn:
            scans = []
            for _ in range(2):
                self.mixed(txn, family, held)
                keys, order = self.stretch()[:40], self.rng.choice([1, -1])
                scan = txn.scan(keys[0], keys[-1] + b"\0", reverse=order < 0, family=family)
                scans.append((list(itertools.islice(scan, 2)), scan, self.pairs(held, keys)[::order]))
            self.mixed(txn, family, held)
            for head, scan, expected in scans:
                assert head + list(scan) == expected

    def tick(self, *_space):
        self.clock.advance_ms(self.rng.choice([1, 4]))

    def maintain(self, target, family, held):
        choice, keys = self.rng.random(), self.stretch()
        if choice < 0.55:
            self.db.flush()
        elif choice < 0.7:
            self.db.compact()
        elif choice < 0.9:
            target.compact(keys[0], keys[-1])
        else:  # an ingest brings back what was deleted after the export
            self.exports += 1
            before = {key: held[key] for key, _ in self.pairs(held)}
            tables = self.db.export_sst(f"out{self.exports}", [(family or "plain", None, None)])
            self.clear(target, family, held)
            self.look(target, family, held)
            self.db.ingest_sst([[f"out{self.exports}/{table.name}" for table in tables]])
            held.update(before)

    def look(self, target, _family, held):
        keys, order = self.stretch()[:60], self.rng.choice([1, -1])
        assert list(target.scan(keys[0], keys[-1] + b"\0", reverse=order < 0)) == self.pairs(held, keys)[::order]
        assert target.get(keys[0]) == dict(self.pairs(held, keys[:1])).get(keys[0])

    def begin(self, target, family, held):
        if len(self.readers) >= 4:
            self.readers.pop(self.rng.randrange(4))
        pairs, choice = self.pairs(held), self.rng.random()
        if choice < 0.2:
            self.readers.append(self.iterate(target.iterator(), pairs))
        elif choice < 0.35:
            self.readers.append(self.revisit(self.db.snapshot().family(family or "plain"), pairs))
        else:
            order = self.rng.choice([1, -1])
            self.readers.append(self.walk(target.scan(reverse=order < 0), pairs[::order]))

    def advance(self, *_space):
        if self.readers:
            reader = self.rng.choice(self.readers)
            if not next(reader, False):
                self.readers.remove(reader)

    def walk(self, scan, pairs):
        at = 0
        while at <= len(pairs):
            size = self.rng.choice([1, 10, 33])
            assert list(itertools.islice(scan, size)) == pairs[at : at + size]
            at += size
            yield True

    def revisit(self, snapshot, pairs):
        while True:
            key = self.rng.choice(KEYS)
            yield from self.walk(snapshot.scan(key), pairs[bisect_left(pairs, (key,)) :])

    def iterate(self, iterator, pairs):
        at = -1
        while True:
            choice, key = self.rng.random(), self.rng.choice(KEYS)
            if 0 <= at < len(pairs) and choice < 0.8:
                valid, at = (iterator.next(), at + 1) if choice < 0.4 else (iterator.prev(), at - 1)
            elif self.rng.random() < 0.5:
                valid, at = iterator.seek(key), bisect_left(pairs, (key,))
            else:
                valid, at = iterator.seek_for_prev(key), bisect_left(pairs, (key + b"\0",)) - 1
            assert (iterator.item if valid else None) == (pairs[at] if 0 <= at < len(pairs) else None)
            yield True


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", sampled(range(8), 4))
@drawn_from(ENGINE)
def test_open_readers_among_writes(seed):
    Program(seed).run(STEPS)


@pytest.mark.long
def test_a_million_steps():
    main(1_000_000, 8)


def main(steps, first=0):
    for seed in range(first, first + -(-steps // STEPS)):
        try:
            test_open_readers_among_writes(seed)
        except Exception:
            print(f"failed; to repeat it: python tests/model/test_interleaved.py {STEPS} {seed}")
            raise
    print(f"{steps} steps passed")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))

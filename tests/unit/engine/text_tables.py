"""Tables of text that is compressed with a dictionary."""

import random

from nokv._ext.sst.dictionary import Sample
from nokv.errors import Corruption
from tests.unit.engine.tables import backward, build, forward, opened

WORDS = [random.Random(n).randbytes(2 + n % 5).hex().encode() for n in range(200)]


def text(rng, words=12, vocabulary=WORDS):
    return b" ".join(rng.choices(vocabulary, k=words))


def trained(values):
    sample = Sample(1 << 20)
    sample.take_evenly(opened(build([(b"\0%06d" % n, 1, 1, v) for n, v in enumerate(values)])).cursor(), 1, 1 << 20)
    return sample.train()


def read_all(data, entries):
    """Return True if every read succeeds. A read that succeeds must be right."""
    try:
        table = opened(data)
    except Corruption:
        return False
    reads = [(lambda: forward(table.cursor()), entries), (lambda: backward(table.cursor()), entries[::-1])]
    reads += [(lambda e=e: table.get(e[0], e[1]), e[2:]) for e in entries]
    failed = 0
    for read, expected in reads:
        try:
            assert read() == expected
        except Corruption as error:
            assert error.path == "t.sst" and 0 <= error.offset < len(data)
            failed += 1
    return not failed


def tables_of(db):
    return [table for level in db._view.version.levels for table in level]

"""Writers that sweep at the same time share the entries among them."""

import pytest

import nokv
from nokv.cache import sweeper
from nokv.cache.sweeper import Sweeper

KEYS = [b"cache/es%04d" % number for number in range(200)]
SLICE_BYTES = 10_000


class Overtaken:
    """A database on which a rival claims a slice during each of the first scans."""

    _kind = "store"

    def __init__(self, db, losses):
        self.db, self.get, self.run, self.losses = db, db.get, db.run, losses
        self.rivals, self.scans_of_values = [], 0

    def scan(self, *bounds, values=True, limit):
        self.scans_of_values += values
        if self.losses:
            self.losses -= 1
            self.rivals += Sweeper(b"cache/", 1 << 20)._claim(self.db, SLICE_BYTES)[2]
        return self.db.scan(*bounds, values=values, limit=limit)


@pytest.fixture
def db(tmp_path):
    with nokv.open(tmp_path) as db:
        db.put_many([(key, bytes(1000)) for key in KEYS])
        yield db


@pytest.mark.parametrize("losses", [0, 1, 5, 19])
def test_a_round_meets_each_entry_once_and_a_loser_reads_values_twice(db, losses):
    overtaken, ours = Overtaken(db, losses), Sweeper(b"cache/", 1 << 20)
    _, _, pairs, _, last = ours._claim(overtaken, SLICE_BYTES)
    assert len(pairs) == 10 and overtaken.scans_of_values == (2 if losses else 1)
    while not last:
        _, _, more, _, last = ours._claim(db, SLICE_BYTES)
        pairs += more
    assert [key for key, _ in overtaken.rivals + pairs] == KEYS


def test_a_slice_that_was_claimed_by_its_keys_is_bounded(db, monkeypatch):
    monkeypatch.setattr(sweeper, "SLICE_BYTES_MAX", 3000)
    start, end, pairs, _, last = Sweeper(b"cache/", 1 << 20)._claim(Overtaken(db, 19), SLICE_BYTES)
    assert (start, end, len(pairs), last) == (b"s0190", b"s0193", 3, True)

"""Tests of estimating a region's size and finding its middle key."""

from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

import nokv
from nokv.cluster.raftstore.data.sizes import middle_key, region_size
from nokv.errors import PreconditionFailed
from nokv.rpc.region import Region
from tests.unit.cluster.raftstore.sim import Sim

KEYS = [b"key-%05d" % number for number in range(4000)]


@pytest.fixture
def sim(tmp_path: Path) -> Iterator[Sim]:
    sim = Sim(tmp_path)
    yield sim
    sim.check()
    sim.close()


@pytest.mark.sample(1)
@pytest.mark.parametrize("promoted", [True, False])
def test_halves_are_about_equal(sim: Sim, promoted: bool) -> None:
    """The last quarter of the keys has most of the bytes. Some values are stored inline and some separately."""
    rng = Random(1)
    pairs = {key: rng.randbytes(300 if at < 3000 else 3000) for at, key in enumerate(KEYS)}
    store = sim.seed(pairs if promoted else {})
    if not promoted:
        for at in range(0, len(KEYS), 500):
            sim.put({key: pairs[key] for key in KEYS[at : at + 500]})
    middle = middle_key(store.db, Region(1))
    lower, upper = (region_size(store.db, region) for region in (Region(1, b"", middle), Region(2, middle)))
    whole = region_size(store.db, Region(1))
    assert 0.4 < lower.used_bytes / whole.used_bytes < 0.6
    assert abs(lower.used_bytes + upper.used_bytes - whole.used_bytes) < 0.1 * whole.used_bytes
    assert 0.8 * len(KEYS) < whole.keys < 1.3 * len(KEYS)
    assert KEYS[3000] < middle < KEYS[3700]
    assert 0.9 < whole.used_bytes / sum(map(len, pairs.values())) < 1.3


@pytest.mark.parametrize("share", [1 / 16, 1 / 3])
def test_a_smaller_share_can_be_cut_off(sim: Sim, share: float) -> None:
    rng = Random(1)
    store = sim.seed({key: rng.randbytes(500) for key in KEYS})
    assert KEYS.index(middle_key(store.db, Region(1), share)) == pytest.approx(share * len(KEYS), rel=0.25)


def test_promoted_data_is_halved_at_the_edge_of_a_table(sim: Sim) -> None:
    rng = Random(1)
    with nokv.open(sim.directory / "store-1", table_bytes=256 << 10) as db:
        db.put_many((key, rng.randbytes(500)) for key in KEYS)
        db.compact()
        edges = [meta.smallest[1:] for level in db._view.version.files() for meta in level]
    middle = middle_key(sim.seed({}).db, Region(1))
    assert middle in edges and KEYS[1600] < middle < KEYS[2400]


def test_values_in_value_files_count(sim: Sim) -> None:
    """Their table has a single block, which ends with the store's own records."""
    store, value = sim.seed({}), Random(1).randbytes(100_000)
    sim.put(dict.fromkeys(KEYS[:20], value))
    assert middle_key(store.db, Region(1)) in KEYS[9:12]
    assert 0.7 < region_size(store.db, Region(1)).used_bytes / (20 * len(value)) < 1.1


def test_a_small_region_is_halved_by_its_keys(sim: Sim) -> None:
    store = sim.seed({b"a": b"1", b"b": b"2"})
    sim.put({b"c": b"3", b"d": b"4"})
    assert middle_key(store.db, Region(1)) == b"c"
    assert middle_key(store.db, Region(1, b"", b"c")) == b"b"
    with pytest.raises(PreconditionFailed, match="too few keys"):
        middle_key(store.db, Region(1, b"d"))


def test_heartbeats_tell_sizes(sim: Sim) -> None:
    store = sim.seed(dict.fromkeys(KEYS, b"v" * 100))
    sim.leader()
    assert store.store.sizes.of(7) == (0, 0)
    sim.loop.run_until(lambda: store.store.sizes.of(1).keys > 0, timeout_s=20)
    assert store.store.sizes.of(1) == region_size(store.db, Region(1))


@pytest.mark.parametrize("promoted", [True, False])
def test_large_values_count_where_their_keys_are(sim: Sim, promoted: bool) -> None:
    """A few photos share a table with thousands of small rows."""
    value = Random(1).randbytes(100_000)
    photos = {b"image-%02d.jpg" % number: value for number in range(20)}
    pairs = dict.fromkeys(KEYS, b"small") | photos
    store = sim.seed(pairs if promoted else {})
    if not promoted:
        sim.put(pairs)
    store.db.flush()
    for quick in (False, True):
        assert region_size(store.db, Region(1, b"", b"j"), quick=quick).used_bytes == pytest.approx(2e6, rel=0.05)
        assert region_size(store.db, Region(2, b"j"), quick=quick).used_bytes < 200_000
    assert region_size(store.db, Region(1, b"", b"j")).keys >= len(photos)
    assert middle_key(store.db, Region(1)) in list(photos)[9:12]

"""Gets in tables of deltas: the search of a directory and of a group, and the hash index in memory.

A get that loses its way falls back to a seek and is still right. Some tests therefore damage what only a seek checks.
"""

import random
import struct
from concurrent.futures import ThreadPoolExecutor

import pytest

import nokv
from nokv._ext.sst.blockcache import BlockCache
from nokv._ext.sst.table import Table
from nokv.errors import Corruption
from tests.support.knobs import knobs
from tests.unit.engine.small_tables import small_entries, table
from tests.unit.engine.tables import check_reads

GETS_BEFORE_INDEX = "_ext.sst.pointread.GETS_BEFORE_INDEX"
COUNTERS = [(b"\0%05d" % number, 0, 1, b"%d" % number) for number in range(500)]


def without_hash_block(entries, encoding="deltas", **options):
    with knobs({"_ext.sst.recordwriter.DELTAS_PER_HASH_BYTE": 1000}):
        return bytearray(table(entries, encoding, **({"block_bytes": 60_000, "restart_interval": 16} | options)))


def data_end(data):
    """Return where the last block ends, in a table whose filter follows its data."""
    return struct.unpack_from("<Q", data, len(data) - 64)[0]


def check_gets(made, entries):
    assert [made.get(key) for key, *_ in entries] == [entry[2:] for entry in entries]


def similar_keys(rng, count):
    """Return keys that are prefixes of each other, end alike, or differ in extreme bytes at any place of a word."""
    parts = [b"\0", b"\1", b"\xfe", b"\xff", b".tail", b"x" * rng.randrange(1, 20), b"y" * rng.choice([8, 130])]
    return sorted({b"\0" + b"".join(rng.choices(parts, k=rng.randrange(6))) for _ in range(count)})


@pytest.mark.parametrize("encoding", ["deltas", "zstd"])
def test_a_get_finds_every_key_without_a_seek(encoding):
    for seed in range(30):
        rng = random.Random(seed)
        keys = similar_keys(rng, 120)
        entries = [(key, rng.getrandbits(rng.randrange(40)), 1, rng.randbytes(rng.randrange(4))) for key in keys]
        data = without_hash_block(entries, encoding, restart_interval=rng.choice([4, 16]))
        made = Table(data, f"seed {seed}", BlockCache(0))
        assert made.properties["blocks"] == 1
        others = {key[:cut] + end for key in keys for cut in (-1, None) for end in (b"", b"\0", b"\x80", b"\xff")}
        assert not any(map(made.get, others - {b"", *keys})), seed

        data[data_end(data) - 1] ^= 1  # the checksum of the directory
        check_gets(made, entries)
        with pytest.raises(Corruption):
            made.verify()


@pytest.mark.parametrize("gets", [0, 2, 1 << 20])
@pytest.mark.parametrize("encoding", ["deltas", "packed deltas"])
def test_every_version_is_found_while_the_index_grows(encoding, gets):
    many_versions = [(b"\0dir3", sequence, 1, b"%d" % sequence) for sequence in range(40, 0, -1)]
    entries = sorted(small_entries(60) + many_versions, key=lambda entry: entry[0])
    cache = BlockCache()
    made = Table(without_hash_block(entries, encoding, block_bytes=400, restart_interval=3), "t.sst", cache)
    with knobs({GETS_BEFORE_INDEX: gets}):
        for key, sequence, kind, value in random.Random(gets).sample(entries * 3, 3 * len(entries)):
            assert made.get(key, sequence) == (kind, value)
        check_reads(entries, made.get, made.cursor(), b"\0dir3/")
    assert (cache.stats()["used_bytes"] > 0) == (gets <= 2)


def test_one_get_indexes_its_whole_group_and_no_other():
    data = without_hash_block(COUNTERS)
    made = Table(data, "t.sst", BlockCache())
    with knobs({GETS_BEFORE_INDEX: 0}):
        check_gets(made, COUNTERS[-1:])
    data[data_end(data) - 8 : data_end(data)] = bytes(8)  # Without its size, the directory leads nowhere.
    check_gets(made, COUNTERS[-10:])
    with pytest.raises(Corruption):
        made.get(COUNTERS[250][0])


def test_the_largest_group_is_indexed_whole():
    entries = [(b"\0a long common prefix of all the keys in the table/%c" % number, 0, 1, b"") for number in range(256)]
    data = without_hash_block(entries, restart_interval=1000)
    made = Table(data, "t.sst", BlockCache())
    with knobs({GETS_BEFORE_INDEX: 0}):
        check_gets(made, entries[:1])
    data[data_end(data) - 8 : data_end(data)] = bytes(8)
    check_gets(made, entries[:255])
    with pytest.raises(Corruption):
        made.get(entries[255][0])  # It is in the next group.


def test_damage_in_an_indexed_group_is_reported():
    data = without_hash_block(COUNTERS)
    made = Table(data, "t.sst", BlockCache())
    check_gets(made, COUNTERS * 2)
    data[50] ^= 1
    with pytest.raises(Corruption):
        made.get(COUNTERS[1][0])
    check_gets(made, COUNTERS[100:])


def test_indexes_take_an_eighth_of_the_cache_until_their_tables_are_closed():
    cache = BlockCache(8 * 4000)
    first, second = (Table(without_hash_block(COUNTERS), "t.sst", cache) for _ in range(2))
    check_gets(first, COUNTERS[::50])
    assert cache.stats()["used_bytes"] == 0

    check_gets(first, COUNTERS)
    size = cache.stats()["used_bytes"]
    assert 2000 < size <= 4000
    check_gets(second, COUNTERS)
    assert cache.stats()["used_bytes"] == size

    del first
    assert cache.stats()["used_bytes"] == 0
    check_gets(second, COUNTERS)
    assert cache.stats()["used_bytes"] == size


@pytest.mark.sample(1)
@pytest.mark.parametrize("cache_bytes", [0, 1 << 20])
def test_threads_read_tables_that_are_being_indexed_and_replaced(tmp_path, cache_bytes):
    pairs = {b"%06d" % number: b"%d" % number for number in range(0, 8000, 2)}

    def read(seed):
        keys = [b"%06d" % number for number in random.Random(seed).choices(range(8000), k=2000)]
        found = db.get_many(keys) if seed % 3 == 0 else list(map(db.get, keys))
        assert found == list(map(pairs.get, keys))

    with nokv.open(tmp_path, block_cache_bytes=cache_bytes) as db, ThreadPoolExecutor(3) as pool:
        for _ in range(3):
            db.put_many(pairs)
            db.flush()
            reads = pool.map(read, range(9))
            db.compact()
            list(reads)
        read(1)
        assert (db.stats()["cache"]["used_bytes"] > 0) == (cache_bytes > 0)

"""Table format 4: groups of records, packed values and the hash index, against a model and against damage."""

import itertools
import random
import struct
import threading

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import nokv
from nokv._ext.base.crc32c import crc32c
from nokv._ext.base.merge import merge
from nokv._ext.memtable.memtable import MemTable
from nokv._ext.read.version import Version
from nokv._ext.read.view import Store
from nokv._ext.sst.blockcache import BlockCache
from nokv._ext.sst.packqueue import PackQueue
from nokv._ext.sst.table import Table
from nokv._ext.sst.tablebuilder import TableBuilder
from nokv._ext.sst.versionfilter import VersionFilter
from nokv.engine.background.flusher import Flusher
from nokv.engine.directory.mode import CLUSTER, ModeRecord, write_mode
from nokv.engine.tools.inspect import table_properties
from nokv.env.files import OsFiles
from nokv.errors import Corruption
from tests.unit.engine.tables import ENTRIES, KEYS, MemoryFile, backward, build, check_reads, forward, opened
from tests.unit.engine.text_tables import WORDS, read_all, tables_of, text, trained


def records(entries, codec="lz4", **options):
    return build(entries, codec, version=4, **options)


@pytest.fixture(scope="module")
def dictionary():
    rng = random.Random(1)
    return trained([text(rng, vocabulary=WORDS[:12]) for _ in range(60)])


@pytest.fixture(scope="module")
def sample():
    rng = random.Random(2)
    return [
        (b"\0k%02d" % (i // 3), 60 - i, 1 if i % 5 else 0, text(rng, 5, WORDS[:14]) if i % 5 else b"")
        for i in range(18)
    ]


@given(entries=ENTRIES, extra=KEYS, bloom=st.sampled_from([0, 10]), block=st.sampled_from([64, 400, 4096]))
@settings(max_examples=40, deadline=None)
def test_a_table_agrees_with_the_model(entries, extra, bloom, block):
    table = opened(records(entries, bloom_bits=bloom, block_bytes=block))
    assert (table.version, table.verify()) == (4, len(entries))
    check_reads(entries, table.get, table.cursor(), extra)
    newest = [next(group) for _, group in itertools.groupby(entries, key=lambda e: e[0])]
    table = opened(records([(k, 0, kind, v) for k, _, kind, v in newest], block_bytes=block), global_sequence=7)
    check_reads([(k, 7, kind, v) for k, _, kind, v in newest], table.get, table.cursor(), extra)


@pytest.mark.parametrize("stem", [b"", b"x" * 253, b"x" * 300])
def test_versions_and_long_prefixes_cross_groups_and_blocks(stem, dictionary):
    """A level may also mix formats."""
    rng = random.Random(3)
    keys = sorted({b"\0" + stem + rng.choice([b"a", b"ab\0\0\0\0", b"b" * 9]) + b"%d" % n for n in range(150)})
    sequences = {
        key: sorted({rng.getrandbits(rng.choice([5, 20, 55])) for _ in range(rng.choice([1, 1, 30]))}) for key in keys
    }
    entries = [(key, at, 1, text(rng, 4)) for key in keys for at in reversed(sequences[key])]
    parts = [[e for e in entries if e[0] in keys[at : at + 50]] for at in (0, 50, 100)]
    options = {"block_bytes": 3000, "restart_interval": 16}
    tables = [
        records(parts[0], dictionary=dictionary, **options),
        build(parts[1]),
        records(parts[2], "none", **options),
    ]
    version = Version([[], [opened(data) for data in tables]])
    assert forward(version.cursor()) == entries == backward(version.cursor())[::-1]
    cursor = merge([version.cursor(), opened(records([(b"\0", 1, 1, b"")])).cursor()])
    for at, (key, sequence, kind, value) in enumerate(entries):
        assert version.lookup(key, sequence) == (kind, value)
        cursor.seek(key + struct.pack(">Q", ~(sequence << 8 | kind) % 2**64))
        assert cursor.entry == entries[at]
        cursor.prev()
        assert cursor.entry == (entries[at - 1] if at else (b"\0", 1, 1, b""))
    for key in keys:
        assert version.lookup(key + b"\0") is None
        assert sequences[key][0] == 0 or version.lookup(key, sequences[key][0] - 1) is None


def test_values_of_every_shape_come_back(dictionary):
    rng = random.Random(4)
    pieces = [
        lambda: text(rng, rng.randrange(9), WORDS[:12]),
        lambda: rng.randbytes(rng.choice([1, 15, 16, 17, 127, 128, 129, 300])),
        lambda: rng.randbytes(rng.randrange(1, 20)) * rng.choice([2, 5, 68, 69]),
    ]
    values = [b"".join(rng.choice(pieces)() for _ in range(rng.randrange(6))) for _ in range(600)]
    values += [rng.randbytes(300) + rng.randbytes(period) * n for period in range(1, 18) for n in (2, 3, 17, 200)]
    values += [bytes(size) for size in (15, 16, 65_535, 65_540, 4 << 20, (4 << 20) + 1)]
    values += [b"a long distance" * 3 + rng.randbytes(65_500) + b"a long distance" * 3 + bytes(20_000)]
    file = MemoryFile()
    builder = TableBuilder(file, compression="lz4", version=4, dictionary=dictionary)
    entries = [(b"\0%04d" % n, 1, 1 + n % 2, n.to_bytes(8, "little") * (n % 2) + v) for n, v in enumerate(values)]
    for key, sequence, kind, value in entries:
        builder.add(key, value, sequence, kind)
    properties = builder.finish()
    assert properties["stored_value_bytes"] < properties["value_bytes"] - (4 << 20)
    table = opened(bytes(file.data))
    assert forward(table.cursor()) == entries
    assert [table.get(key) for key, *_ in entries] == [entry[2:] for entry in entries]


def test_every_flipped_bit_is_found_and_none_changes_an_answer(sample, dictionary):
    good = records(sample, dictionary=dictionary, block_bytes=200)
    assert opened(good).properties["dictionary"] == dictionary.digest and read_all(good, sample)
    for place in range(len(good)):
        data = bytearray(good)
        data[place] ^= 1 << place % 8
        read_all(bytes(data), sample)
        with pytest.raises(Corruption):
            opened(bytes(data)).verify()
    for size in range(len(good)):
        assert not read_all(good[:size], sample)


def test_a_slot_that_leads_anywhere_gives_no_wrong_answer(sample):
    """In particular not an older version in a later group, or a record of a table that is stored as a value."""
    inner = records([(sample[0][0], 99, 1, b"not this one")], "none")
    entries = [*sample, (b"\0z", 1, 1, inner)]
    good = records(entries, "none", block_bytes=200, restart_interval=2)
    size = opened(good).properties["hash_block_bytes"]
    start = struct.unpack_from("<Q", good, len(good) - 64)[0] - 9 - size
    bits = start.bit_length()
    slots = struct.unpack_from(f"<{size // 4}I", good, start)
    newest = {key: (kind, value) for key, _, kind, value in reversed(entries)}
    assert sum(map(bool, slots)) == len(newest)
    for place in range(1, 1 << bits):
        changed = struct.pack(f"<{len(slots)}I", *(slot and slot >> bits << bits | place for slot in slots))
        table = opened(good[:start] + changed + good[start + size :])
        assert {key: table.get(key) for key in newest} == newest


def test_a_get_reads_only_its_own_group():
    entries = [(b"\0%05d" % n, 1, 1, b"<%05d>" % n * 40) for n in range(200)]
    data = bytearray(records(entries, "none", block_bytes=49152))
    data[data.index(b"<00100>")] ^= 1
    index_at = struct.unpack_from("<Q", data, len(data) - 32)[0]
    data[index_at] ^= 1
    table = opened(bytes(data))
    assert [table.get(key) for key, *_ in entries[95:100] + entries[101:105]] == [
        e[2:] for e in entries[95:100] + entries[101:105]
    ]
    with pytest.raises(Corruption):
        table.get(entries[100][0])


def test_a_group_with_a_right_checksum_is_still_parsed_with_care(sample, dictionary):
    good, rng = records(sample, dictionary=dictionary, block_bytes=4096, restart_interval=16), random.Random(5)
    end = 6 + ((good[4] & 127 | good[5] << 7) >> 3)
    assert crc32c(good[4:end]) == struct.unpack_from("<I", good)[0]
    refused = 0
    for _ in range(1500):
        data = bytearray(good)
        for _ in range(rng.randrange(1, 4)):
            data[rng.randrange(6, end)] = rng.choice([0, 1, 0x3F, 0x40, 0xBF, 0xC0, 0xFF, rng.randrange(256)])
        data[:4] = struct.pack("<I", crc32c(data[4:end]))
        table = opened(bytes(data))
        try:
            for key, *_ in sample[::3]:
                table.get(key)
            found = forward(table.cursor())
            assert found == sorted(found, key=lambda e: (e[0], -e[1], -e[2])) == backward(table.cursor())[::-1]
        except Corruption:
            refused += 1
    assert 500 < refused < 1500


def test_tables_share_a_dictionary_but_not_its_damage(sample, dictionary):
    good, cache = records(sample, dictionary=dictionary), BlockCache(0)
    bad = bytearray(good)
    bad[good.index(dictionary.encode()) + 2] ^= 1
    first, second = Table(bytes(bad), "a.sst", cache), Table(good, "b.sst", cache)
    with pytest.raises(Corruption, match="dictionary"):
        forward(first.cursor())
    assert forward(second.cursor()) == sample
    third = Table(bytes(bad), "c.sst", cache)
    assert third.dictionary() is second.dictionary()
    with pytest.raises(Corruption, match="dictionary"):
        third.verify()


def flushed(dictionary, meanwhile=None):
    """Return the file and the queue of a flush, before which `meanwhile(queue)` packs or returns a thread that does."""
    rng, mem = random.Random(9), MemTable(1)
    for sequence in range(1, 3000):
        kind = rng.choice([0, 1, 1, 2])
        value = text(rng, rng.randrange(60), WORDS[:12]) if sequence % 9 else rng.randbytes(rng.choice([0, 40]))
        expiry = rng.choice([1, 1 << 40]).to_bytes(8, "little") if kind == 2 else b""
        mem.insert(sequence, kind, b"\0%04d" % rng.randrange(1500), expiry + value if kind else b"", sequence - 1)
    source, file = Store._memtable_cursor(Store.__new__(Store), mem), MemoryFile()
    queue = None if meanwhile is None else PackQueue(source, dictionary)
    builder = TableBuilder(file, compression="lz4", version=4, dictionary=dictionary, queue=queue)
    source.seek_first()
    helper = None if meanwhile is None else meanwhile(queue)
    builder.fill(source, VersionFilter([1000], now_ms=2), 1 << 40)
    builder.finish()
    if helper is not None:
        helper.join()
    return bytes(file.data), queue


def test_a_table_is_the_same_whichever_values_a_writer_has_packed(dictionary):
    def before(seconds):
        def work(queue):
            queue.work(seconds)

        return work

    def beside(queue):
        helper = threading.Thread(target=lambda: [queue.work(0) for _ in range(200)])
        helper.start()
        return helper

    alone, _ = flushed(dictionary)
    (one_step, some), (everything, all_of_them) = flushed(dictionary, before(0)), flushed(dictionary, before(1000))
    assert 0 < some.taken < 100 and all_of_them.taken > 1500
    assert alone == one_step == everything == flushed(dictionary, beside)[0]
    assert some.work(1000) == 0


# -- in a database ----------------------------------------------------------------------------------------------------


def fill(db, model, rng, vocabulary=WORDS, count=800):
    pairs = {rng.randbytes(6): text(rng, 25, vocabulary) for _ in range(count)}
    db.put_many(pairs)
    model |= pairs
    db.flush()


@pytest.mark.sample(1)
@pytest.mark.parametrize("compression", ["auto", "zstd", "none"])
def test_a_value_file_is_the_same_if_a_writer_has_packed_its_values(tmp_path, monkeypatch, compression):
    rng, queues, files = random.Random(5), [], []
    values = [*(text(rng, count, WORDS) for count in (200, 500, 900, 20_000, 30_000)), rng.randbytes(70_000)]
    monkeypatch.setattr(Flusher, "_share", lambda _flusher, queue: queues.append((queue, queue.work(1000))))
    for helped in (False, True):
        options = {"compression": compression, "value_file_threshold": 1000}
        with nokv.open(tmp_path / str(helped), **options) as db:
            for number, value in enumerate(values):
                db.put(b"%d" % number, value)
                db.put(b"%d expiring" % number, value, ttl_ms=10**9)
            if helped:
                db._writable().flusher.help(0)
            db.flush()
            assert list(db.scan(keys=False)) == [value for value in values for _ in range(2)]
        files.append([path.read_bytes() for path in (tmp_path / str(helped)).glob("*.val")])
    assert files[0] and files[0] == files[1] and [queue.taken for queue, _ in queues] == [10]


def test_uniform_values_keep_one_dictionary_and_other_values_get_another(tmp_path):
    rng, model = random.Random(6), {}
    with nokv.open(tmp_path) as db:
        for _ in range(2):
            fill(db, model, rng, WORDS[:60])
        (digest,) = {table.properties["dictionary"] for table in tables_of(db)}
        db.put(b"expires", text(rng, 25, WORDS[:60]), ttl_ms=1 << 40)
        model[b"expires"] = db.get(b"expires")
        db.compact()
        (table,) = tables_of(db)
        assert table.properties["dictionary"] == digest != b""
        assert table.properties["stored_value_bytes"] < table.properties["value_bytes"] / 3
        for _ in range(2):
            fill(db, model, rng, WORDS[100:160])
        newest = tables_of(db)[0].properties
        assert newest["dictionary"] != digest and newest["stored_value_bytes"] < newest["value_bytes"] / 3
        db.compact()
        assert dict(db) == model and db.get_many(list(model)) == list(model.values())
        assert db.stats()["cache"]["used_bytes"] == 0 and not db.verify().damaged
    assert table_properties(OsFiles(), str(next(tmp_path.glob("*.sst"))), check=True)["format_version"] == 4


def test_training_keeps_few_symbols_that_run_into_the_next_word():
    rng = random.Random(11)
    words = [rng.randbytes(2 + n % 3).hex().encode() for n in range(300)]
    encoded = trained([text(rng, 100, words) for _ in range(200)]).encode()
    assert len(encoded) < 3 * sum(2 + len(word) for word in words)  # one symbol each would be a size, a word, a space


def test_a_flush_shares_its_values_only_after_a_writer_has_offered_help(tmp_path, monkeypatch):
    rng, model, queues = random.Random(10), {}, []
    share = Flusher._share

    def share_and_help(flusher, queue):
        share(flusher, queue)
        flusher._queue.work(1000)
        queues.append(queue)

    monkeypatch.setattr(Flusher, "_share", share_and_help)
    with nokv.open(tmp_path, value_file_threshold=230) as db:
        fill(db, model, rng, WORDS[:60])
        assert not queues and db._writable().flusher.help(1000) == 0
        for _ in range(2):
            fill(db, model, rng, WORDS[:60])
        assert [queue.taken for queue in queues] == [800]
        assert dict(db) == model and db.verify().values == sum(len(value) >= 230 for value in model.values())


def test_compaction_converts_between_formats_and_options(tmp_path):
    rng, model = random.Random(7), {}
    for options in (
        {"table_format": 2},
        {},
        {"compression": "none"},
        {},
        {"value_file_threshold": 64},
        {"table_format": 2},
    ):
        with nokv.open(tmp_path, **options) as db:
            fill(db, model, rng, count=200)
            db.compact()
            (table,) = tables_of(db)
            p = table.properties
            assert (table.version == 4) == ("table_format" not in options)
            assert "compression" not in options or p["stored_value_bytes"] == p["value_bytes"]
            assert "value_file_threshold" not in options or db.verify().values == len(model)
            assert dict(db) == model


def test_a_cluster_directory_writes_the_newest_format_and_exports_an_older_one(tmp_path):
    nokv.open(tmp_path / "db").close()
    write_mode(str(tmp_path / "db"), ModeRecord(CLUSTER, 1), OsFiles())
    with nokv.open(tmp_path / "db", mode="cluster") as db:
        fill(db, {}, random.Random(8), count=5)
        assert tables_of(db)[0].version == 4
        (exported,) = db.export_sst(tmp_path / "out")
        assert opened((tmp_path / "out" / exported.name).read_bytes()).version < 3

"""Table format 4 and compressed value files: deltas, LZ4, zstd and separators, against a model and against damage."""

import itertools
import json
import random
import struct
import subprocess
import sys

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import nokv
from nokv._ext.base.crc32c import crc32c
from nokv._ext.sst.tablebuilder import TableBuilder
from nokv.errors import Corruption
from tests.unit.engine.small_tables import ENCODINGS, small_entries, table
from tests.unit.engine.tables import ENTRIES, KEYS, MemoryFile, backward, check_reads, forward, opened
from tests.unit.engine.text_tables import WORDS, read_all, tables_of, text

every_encoding = pytest.mark.parametrize("encoding", ENCODINGS)


@given(
    entries=ENTRIES,
    extra=KEYS,
    encoding=st.sampled_from(list(ENCODINGS)),
    bloom=st.sampled_from([0, 10]),
    block=st.sampled_from([64, 400, 4096]),
)
@settings(max_examples=100, deadline=None)
def test_a_table_agrees_with_the_model(entries, extra, encoding, bloom, block):
    made = opened(table(entries, encoding, bloom_bits=bloom, block_bytes=block))
    assert (made.version, made.verify()) == (4, len(entries))
    check_reads(entries, made.get, made.cursor(), extra)
    newest = [next(group) for _, group in itertools.groupby(entries, key=lambda e: e[0])]
    made = opened(table([(k, 0, kind, v) for k, _, kind, v in newest], encoding, block_bytes=block), global_sequence=7)
    check_reads([(k, 7, kind, v) for k, _, kind, v in newest], made.get, made.cursor(), extra)


@pytest.mark.long(ci=True)
@every_encoding
@pytest.mark.parametrize("seed", range(3))
def test_records_of_every_shape_come_back(encoding, seed):
    """Sizes lie around the limits of deltas and of LZ4, and the versions of a key cross groups and blocks."""
    rng, file, entries = random.Random(seed), MemoryFile(), []
    options = dict(ENCODINGS[encoding], restart_interval=[1, 16, 1024][seed], block_bytes=[3000, 49152, 49152][seed])
    builder = TableBuilder(file, compression=options.pop("codec"), version=4, bloom_bits=0, **options)
    stems = [b"", b"a" * 130, b"b" * 249, b"b" * 300]
    keys = {b"\0" + rng.choice(stems) + b"%d" % n + rng.choice([b"", b"\0", b".tail"]) for n in range(500)}
    for key in sorted(keys):
        versions = {rng.getrandbits(rng.choice([5, 20, 55])) for _ in range(rng.choice([1] * 40 + [300]))}
        for sequence in sorted(versions, reverse=True):
            size = rng.choice([rng.randrange(60)] * 40 + [247, 248, 255, 256, 4095, 4096, 4104, 70_000 * (seed == 1)])
            value = rng.choice([bytes(size), rng.randbytes(size), (text(rng, 9, WORDS[:12]) * (size // 40 + 1))[:size]])
            kind = rng.choice([0, 1, 1, 1, 2])
            entries.append((key, sequence, kind, [b"", value, rng.randbytes(1) + bytes(7) + value][kind]))
            builder.add(key, entries[-1][3] if kind else None, sequence, kind or 1)
    builder.finish()
    made = opened(bytes(file.data))
    assert made.verify() == len(entries) and forward(made.cursor()) == entries == backward(made.cursor())[::-1]
    cursor = made.cursor()
    for at, (key, sequence, kind, value) in enumerate(entries):
        assert made.get(key, sequence) == (kind, value)
        cursor.seek(key + struct.pack(">Q", ~(sequence << 8 | kind) % 2**64))
        assert cursor.entry == entries[at]
        cursor.prev()
        assert cursor.entry == entries[at - 1] if at else not cursor.valid
    assert all(made.get(other) is None for key in keys for other in (key + b"\0", key[:-1]) if other not in keys)


@pytest.mark.long(ci=True)
@every_encoding
def test_every_flipped_bit_is_found_and_none_changes_an_answer(encoding):
    entries = small_entries(12)
    good = table(entries, encoding, block_bytes=300, restart_interval=2)
    assert read_all(good, entries)
    for place in range(len(good)):
        data = bytearray(good)
        data[place] ^= 1 << place % 8
        read_all(bytes(data), entries)
        with pytest.raises(Corruption):
            opened(bytes(data)).verify()


@pytest.mark.parametrize("encoding", ["packed deltas", "zstd deltas"])
def test_a_group_with_a_right_checksum_is_still_parsed_with_care(encoding):
    entries, rng, refused = small_entries(14), random.Random(5), 0
    good = table(entries, encoding, block_bytes=4096, restart_interval=16)
    end = 6 + ((good[4] & 127 | good[5] << 7) >> 3)
    assert crc32c(good[4:end]) == struct.unpack_from("<I", good)[0]
    for _ in range(1500):
        data = bytearray(good)
        for _ in range(rng.randrange(1, 4)):
            data[rng.randrange(6, rng.choice([90, end]))] = rng.choice([0, 1, 8, 0x88, 0xFF, rng.randrange(256)])
        data[:4] = struct.pack("<I", crc32c(data[4:end]))
        made = opened(bytes(data))
        try:
            for key, *_ in entries[::3]:
                made.get(key)
            found = forward(made.cursor())
            assert found == sorted(found, key=lambda e: (e[0], -e[1], -e[2])) == backward(made.cursor())[::-1]
        except Corruption:
            refused += 1
    assert 300 < refused < 1500


def test_a_get_without_a_hash_index_reads_only_its_own_group():
    entries = [(b"\0%05d" % n, 0, 1, b"<%05d>" % n) for n in range(2000)]
    data = bytearray(table(entries, "deltas", block_bytes=49152, restart_interval=16))
    assert opened(bytes(data)).properties["hash_block_bytes"] == 0
    end = 6 + ((data[4] & 127 | data[5] << 7) >> 3)
    data[end - 1] ^= 1
    made = opened(bytes(data))
    assert [made.get(key) for key, *_ in entries[64:]] == [entry[2:] for entry in entries[64:]]
    with pytest.raises(Corruption):
        made.get(entries[0][0])


# -- in a database ----------------------------------------------------------------------------------------------------
def shapes(rng):
    def record(words):
        return json.dumps({"id": rng.randrange(10**6), "text": text(rng, words).decode(), "state": "open"}).encode()

    return {
        "counters": {text(rng, 2): struct.pack("<q", rng.randrange(9)) for _ in range(20_000)},
        "records": {b"%06d" % n: record(30) for n in range(3000)},
        "documents": {b"%06d" % n: record(1000) for n in range(100)},
        "large values": {b"%06d" % n: record(9000) for n in range(12)},
    }


SHAPES = shapes(random.Random(3))


def size_after_compaction(path, pairs, **options):
    with nokv.open(path, **options) as db:
        db.put_many(pairs)
        db.compact()
        assert dict(db) == pairs and db.get_many(list(pairs)) == list(pairs.values()) and not db.verify().damaged
    return sum(file.stat().st_size for file in [*path.glob("*.sst"), *path.glob("*.val")])


@pytest.mark.sample(1)
@pytest.mark.parametrize(("shape", "share"), [("counters", 0.55), ("records", 0.35), ("large values", 0.42)])
def test_the_encoding_fits_the_data(tmp_path, shape, share):
    raw_bytes = sum(len(key) + len(value) for key, value in SHAPES[shape].items())
    assert size_after_compaction(tmp_path, SHAPES[shape]) < share * raw_bytes


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("shape", SHAPES)
def test_zstd_is_smaller_than_the_default(tmp_path, shape):
    default = size_after_compaction(tmp_path / "default", SHAPES[shape])
    assert size_after_compaction(tmp_path / "zstd", SHAPES[shape], compression="zstd") < 0.95 * default


@pytest.mark.sample(1)
@pytest.mark.parametrize("shape", ["counters", "records"])
def test_each_view_gets_its_own_version_from_overlapping_tables(tmp_path, shape):
    """Scans unpack only the values that they return, and gets follow what their prefetching has found."""
    rng, model, views = random.Random(6), {}, []
    keys, values = sorted(SHAPES[shape])[:1500], list(SHAPES[shape].values())
    asked = [*keys, *(key + b"\0" for key in keys[::7]), b"", b"\xff"]
    rng.shuffle(asked)
    with nokv.open(tmp_path) as db:
        for turn in range(7):
            for key in rng.sample(keys, 900):
                if rng.random() < 0.1:
                    db.delete(key)
                    model.pop(key, None)
                else:
                    model[key] = rng.choice(values)
                    db.put(key, model[key], ttl_ms=rng.choice([None, 1 << 40]))
            views.append((db.snapshot(), dict(model)))
            if turn < 6:
                (db.compact if turn == 1 else db.flush)()
        for view, expected in views:
            pairs = sorted(expected.items())
            assert list(view.scan()) == pairs == list(view.scan(reverse=True))[::-1]
            assert list(view.scan(values=False, reverse=True))[::-1] == [key for key, _ in pairs]
            assert list(view.scan(keys=False)) == [value for _, value in pairs]
            assert view.get_many(asked) == list(map(expected.get, asked)) == list(map(view.get, asked))
            for at in rng.sample(range(3, len(pairs)), 20):
                assert list(view.scan(pairs[at][0], limit=3)) == pairs[at : at + 3]
                assert list(view.scan(end=pairs[at][0], limit=3, reverse=True)) == pairs[at - 3 : at][::-1]
            view.close()


@pytest.mark.parametrize("reverse", [False, True])
def test_a_value_that_cannot_be_unpacked_fails_only_the_reads_that_need_it(tmp_path, reverse):
    with nokv.open(tmp_path) as db:
        db.put_many({b"a": b"ab" * 40, b"b": bytes(range(100)), b"c": bytes(range(100))})
        db.flush()
    (path,) = tmp_path.glob("*.sst")
    data = bytearray(path.read_bytes())
    header, size = (5, data[4] >> 3) if data[4] < 128 else (6, (data[4] & 127 | data[5] << 7) >> 3)
    data[data.index(bytes([80]), header)] += 1  # the stated size of the value
    data[:4] = struct.pack("<I", crc32c(data[4 : header + size]))
    path.write_bytes(data)
    with nokv.open(tmp_path) as db:
        for others in ([], [b"d"]):  # the table alone, and then merged with the memtable
            db.put_many(dict.fromkeys(others, b""))
            assert sorted(db.scan(values=False, reverse=reverse)) == [b"a", b"b", b"c", *others]
            for read in (lambda: list(db.scan(reverse=reverse)), lambda: db.iterator().seek(b"a")):
                with pytest.raises(Corruption, match="cannot be unpacked"):
                    read()
        db.put(b"a", b"newer")
        assert dict(db.scan(reverse=reverse))[b"a"] == b"newer"


@pytest.mark.long(ci=True)
def test_a_compaction_converts_between_all_encodings(tmp_path):
    """Each encoding is converted to each other one, including the value files, which releases up to 0.3.0 must read."""
    choices = [{"table_format": 2}, {}, {"compression": "zstd", "upper_compression": "zstd"}]
    choices.append({"compression": "none"})
    rng, model = random.Random(4), {}
    for turn, choice in enumerate([0, 1, 0, 2, 0, 3, 1, 2, 1, 3, 2, 3, 0]):
        options = choices[choice]
        with nokv.open(tmp_path, value_file_threshold=20_000, **options) as db:
            for words in (1, 1, 30, 700, 3000):
                key = b"%d-%d" % (words, turn % 7)
                db.put(key, model.setdefault(key, text(rng, words)), ttl_ms=1 << 40 if turn % 2 else None)
            db.compact()
            assert dict(db) == model and not db.verify().damaged
            (made,) = tables_of(db)
            assert max(made.version, 2) == options.get("table_format", 4)
            wanted = "none" if "table_format" in options else options.get("compression", "lz4")
            assert {file.compression for file in db._view.version.values.values()} == {wanted}
            versions = {struct.unpack_from("<I", path.read_bytes(), 8)[0] for path in tmp_path.glob("*.val")}
            assert versions == {1 if wanted == "none" else 2}


@pytest.mark.parametrize("compression", ["lz4", "zstd"])
def test_an_export_holds_the_values_of_compressed_value_files(tmp_path, compression):
    pairs = SHAPES["large values"] | {b"noise": random.Random(1).randbytes(70_000)}
    with nokv.open(tmp_path / "from", compression=compression) as db, nokv.open(tmp_path / "to") as other:
        for number, (key, value) in enumerate(pairs.items()):
            db.put(key, value, ttl_ms=1 << 40 if number % 2 else None)
        db.flush()
        other.ingest_sst([tmp_path / "out" / made.name for made in db.export_sst(tmp_path / "out")])
        assert dict(other) == pairs


def test_a_shared_directory_writes_format_4_unless_it_is_given_another(tmp_path):
    def flushed_version(**options):
        with nokv.open(tmp_path, shared=True, **options) as db:
            db.put(b"key", bytes(100_000))
            db.flush()
        return opened(max(tmp_path.glob("*.sst")).read_bytes()).version, max(tmp_path.glob("*.val")).read_bytes()[8]

    assert [flushed_version(table_format=number) for number in (0, 2, 3)] == [(4, 2), (2, 1), (4, 2)]


@pytest.mark.long(ci=True)
def test_zstd_is_loaded_only_on_demand_and_its_absence_is_a_clear_error(tmp_path):
    size_after_compaction(tmp_path / "zstd", SHAPES["records"], compression="zstd")
    program = """
import sys, nokv
with nokv.open(sys.argv[1] + "/default") as db:
    db.put_many({b"small": b"1", b"large": bytes(100_000)})
    db.compact()
assert "zstandard" not in sys.modules
nokv._ext.sst.zstd.libraries = lambda: ["/absent.so"]
sys.modules["zstandard"] = None
try:
    nokv.open(sys.argv[1] + "/zstd")
except nokv.NotSupported as error:
    print(error)
"""
    assert "needs libzstd" in subprocess.check_output([sys.executable, "-c", program, tmp_path], text=True)

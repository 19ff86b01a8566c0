"""Large values, in tables and in value files, are checked while they are copied. Every way to read one finds damage."""

import random
from pathlib import Path

import pytest

import nokv

TABLE_VALUE_BYTES, FILE_VALUE_BYTES = 30_000, 150_000


def by_iterator(handle):
    with handle.iterator() as iterator:
        return iterator.seek(b"large") and iterator.value


def in_transaction(db):
    with db.transaction() as txn:
        return txn.get(b"large")


READS = {
    "get": lambda handle: handle.get(b"large"),
    "get_many": lambda handle: handle.get_many([b"a", b"large", b"z"])[1],
    "scan": lambda handle: dict(handle.scan())[b"large"],
    "reverse scan": lambda handle: dict(handle.scan(reverse=True))[b"large"],
    "scan of values": lambda handle: max(handle.scan(keys=False), key=len),
    "iterator": by_iterator,
}


def make_value(size, *, compresses):
    noise = random.Random(size).randbytes(size)
    return b"".join(noise[at : at + 100] * 2 for at in range(0, size // 2, 100)) if compresses else noise


def flip(path, share):
    """Flip one bit of the large value, which takes nearly all of the largest file."""
    file = max(
        (file for file in Path(path).iterdir() if file.suffix in (".sst", ".val")), key=lambda f: f.stat().st_size
    )
    with file.open("r+b") as stream:
        stream.seek(offset := 100 + int(share * (file.stat().st_size - 1200)))
        byte = stream.read(1)[0]
        stream.seek(offset)
        stream.write(bytes([byte ^ 0x10]))


def assert_every_read_fails(db):
    with db.snapshot() as snapshot:
        for read in READS.values():
            for handle in (db, snapshot):
                with pytest.raises(nokv.Corruption):
                    read(handle)
    with pytest.raises(nokv.Corruption):
        in_transaction(db)
    with pytest.raises(nokv.Corruption):
        db.check()


@pytest.mark.sample(2)
@pytest.mark.parametrize("size", [TABLE_VALUE_BYTES, FILE_VALUE_BYTES])
@pytest.mark.parametrize("compresses", [False, True])
@pytest.mark.parametrize("compression", ["none", "lz4", "zstd"])
def test_a_flipped_bit_is_found_on_every_path(memory_path, tmp_path, compression, compresses, size):
    options = {"compression": compression, "upper_compression": compression, "block_cache_bytes": 0}
    value = make_value(size, compresses=compresses)
    with nokv.open(memory_path, **options) as db:
        db.put_many(
            {b"a": b"1", b"large": value, b"y": bytes(FILE_VALUE_BYTES // 2) if size > 65536 else b"", b"z": b"1"}
        )
        db.flush()
        assert all(read(db) == value for read in READS.values())
        flip(memory_path, 0.2)  # after the value has been read, and found sound
        assert_every_read_fails(db)
        with pytest.raises(nokv.Corruption):
            db.export_sst(tmp_path / "export")
    for kind in ("read_only", "shared"):
        with nokv.open(memory_path, **options, **{kind: True}) as db:
            assert_every_read_fails(db)
    with nokv.open(memory_path, **options) as db:
        db.delete(b"y")  # A compaction reads a value file only to collect its garbage.
        with pytest.raises(nokv.Corruption):
            db.compact()


@pytest.mark.parametrize("size", [TABLE_VALUE_BYTES, FILE_VALUE_BYTES])
def test_every_part_of_a_value_is_checked(memory_path, size):
    with nokv.open(memory_path) as db:
        db.put(b"large", make_value(size, compresses=False))
        db.flush()
        for step in range(201):
            flip(memory_path, step / 200)
            for name in ("get", "scan"):
                with pytest.raises(nokv.Corruption):
                    READS[name](db)
            flip(memory_path, step / 200)
        db.check()


@pytest.mark.sample(1)
@pytest.mark.parametrize("threshold", [0, 1])
def test_values_of_every_length_are_copied_whole(memory_path, threshold):
    """The lengths surround the one from which the checksum takes 128 bytes at a time, and a file's pieces."""
    noise = random.Random(1).randbytes(5 << 20)
    sizes = [*range(700, 1100), *range(3000, 3300), (2 << 20) - 1, 2 << 20, (4 << 20) + 1]
    pairs = [(b"%08d" % size, noise[size % 64 :][:size]) for size in sizes]
    with nokv.open(memory_path, value_file_threshold=threshold, compression="none") as db:
        db.put_many(pairs)
        with nokv.open(memory_path, read_only=True) as reader:  # it reads the batch from the log
            assert list(reader.scan()) == pairs
        db.flush()
        assert list(db.scan()) == pairs and db.get_many(dict(pairs)) == [value for _, value in pairs]
        db.check()

"""A file is damaged after its parts have been read and checked. Every read must be right or raise Corruption.

The kernel reads a mapped page again after each eviction, so a disk can deliver other bytes at any time. A write to the
file has the same effect on the mapping.
"""

import itertools
import os
import random

import pytest

import nokv
from nokv.engine.opening import open_frozen

WORDS = [random.Random(n).randbytes(4).hex().encode() for n in range(12)]
KEYS = [b"%s%03d" % (stem, n) for stem in (b"a", b"b" * 50) for n in range(40)]
SIZES = {"block_bytes": 300, "compressed_block_bytes": 1000, "block_cache_bytes": 2000, "value_file_threshold": 50_000}
ENCODINGS = [(2, "none"), (2, "lz4"), (2, "zstd"), (4, "none"), (4, "lz4"), (4, "zstd"), (4, "deltas")]


def fill(db, *, small):
    """Hide old values behind a table of new values, deletes and a range delete. Return what a reader must see."""
    rng, model = random.Random(1), {}
    db.put_many((key, b"old") for key in KEYS)
    db.flush()
    for number, key in enumerate(KEYS):
        model[key] = db[key] = b" ".join(rng.choices(WORDS, k=4 if number % 2 or small else 70))
    for key, size in ((KEYS[7], 5000), (KEYS[21], 40_000), (KEYS[22], 60_000))[2 * small :]:
        model[key] = db[key] = rng.randbytes(size // 2) * 2
    for key in KEYS[::5]:
        db.delete(key)
        del model[key]
    db.delete_range(KEYS[31], KEYS[34])
    db.flush()
    return {key: value for key, value in model.items() if key not in KEYS[31:34]}


def damages(data):
    """Yield (offset, wrong bytes) all over a file: closely at its start and its end, where the small parts are."""
    dense = [*range(0, 3000, 37), *range(len(data) - 2500, len(data), 11)]
    for number, at in enumerate(at for at in [*dense, *range(3000, len(data), 1500)] if 0 <= at < len(data)):
        yield at, bytes([data[at] ^ 1 << number % 8]) if number % 2 else bytes(min(64, len(data) - at))


def rest_of(iterator):
    found = [iterator.item]
    while iterator.next():
        found.append(iterator.item)
    return found


def right_or_corruption(read, expected):
    try:
        assert read() == expected
    except nokv.Corruption:
        return False
    return True


@pytest.mark.long(ci=True)
@pytest.mark.parametrize(("table_format", "compression"), ENCODINGS)
def test_no_damage_changes_an_answer(tmp_path, table_format, compression):
    small, compression = compression == "deltas", compression.replace("deltas", "lz4")
    options = {"table_format": table_format, "compression": compression, "upper_compression": compression, **SIZES}
    with nokv.open(tmp_path, **options) as db:
        model = fill(db, small=small)
    pairs, refused = sorted(model.items()), 0
    with open_frozen(tmp_path, **options) as db:
        assert [db.get(key) for key in KEYS] == [model.get(key) for key in KEYS] and list(db.scan()) == pairs
        for path in (max(tmp_path.glob("*.sst")), *tmp_path.glob("*.val")):
            data, starts = path.read_bytes(), itertools.cycle([0, 1, 2, 3, 16, len(pairs) - 2])
            with path.open("r+b") as file:
                for (at, wrong), start in zip(damages(data), starts, strict=False):
                    with db.iterator() as resting:
                        resting.seek(pairs[start][0])
                        os.pwrite(file.fileno(), wrong, at)
                        reads = [(lambda: rest_of(resting), pairs[start:]), (lambda: list(db.scan()), pairs)]
                        reads += [(lambda: list(db.scan(reverse=True)), pairs[::-1])]
                        reads += [(lambda: db.get_many(list(model)), list(model.values()))]
                        reads += [(lambda key=key: db.get(key), model.get(key)) for key in KEYS]
                        reads += [(lambda p=pair: next(db.scan(p[0], limit=1)), pair) for pair in pairs[::7]]
                        refused += sum(not right_or_corruption(*read) for read in reads)
                    os.pwrite(file.fileno(), data[at : at + len(wrong)], at)
    assert refused > 100

"""Table format 3 is no longer written. These tests read tables that its last writer has left in tests/data."""

import hashlib
import tarfile
from pathlib import Path

import pytest

import nokv
from nokv._ext.sst.blockcache import BlockCache
from nokv._ext.sst.table import Table
from nokv.errors import Corruption

DATA = Path(__file__).parents[2] / "data" / "tables" / "format3"
DIGESTS = {  # of the entries that were written
    "copies": "519782a4fbb88a65",
    "dictionary": "519782a4fbb88a65",
    "equal_heads": "921a8ccffb4c9a5a",
    "long_prefix": "cbd49376bc90cd15",
    "plain_with_ranges": "de38aa3be6e233d9",
}
# The rows of directory.tar.xz. Format 3 has packed the long values with its dictionary, which format 4 does not do.
ROWS = {
    b"key%04d" % n: b" ".join(b"word%d" % (n * i % 13) for i in range(900 if n % 50 == 0 else 25)) for n in range(300)
}


def opened(data):
    return Table(data, "t.sst", BlockCache(1 << 16))


def entries_of(table, *, reverse=False):
    cursor, entries = table.cursor(), []
    start, step = (cursor.seek_last, cursor.prev) if reverse else (cursor.seek_first, cursor.next)
    start()
    while cursor.valid:
        entries.append(cursor.entry)
        step()
    return entries


@pytest.mark.parametrize("name", DIGESTS)
def test_every_kind_of_read_finds_what_was_written(name):
    table = opened((DATA / f"{name}.sst").read_bytes())
    entries = entries_of(table)
    assert hashlib.sha256(repr(entries).encode()).hexdigest().startswith(DIGESTS[name])
    assert (table.version, table.verify()) == (3, len(entries))
    assert entries_of(table, reverse=True) == entries[::-1]
    cursor = table.cursor()
    for key, sequence, kind, value in entries:
        cursor.seek(key + (~(sequence << 8 | kind) % 2**64).to_bytes(8))
        assert cursor.entry == (key, sequence, kind, value)
        if name != "plain_with_ranges":  # Its range deletes hide some entries from a get.
            assert table.get(key, sequence) == (kind, value)
            assert table.get(key + b"\1 missing") is None


def test_every_flipped_bit_is_found():
    good = (DATA / "dictionary.sst").read_bytes()
    for place in range(len(good)):
        data = bytearray(good)
        data[place] ^= 1 << place % 8
        with pytest.raises(Corruption):
            opened(bytes(data)).verify()


@pytest.fixture
def directory(tmp_path):
    with tarfile.open(DATA / "directory.tar.xz") as archive:
        archive.extractall(tmp_path)
    assert versions_in(tmp_path / "db") == [3]
    return tmp_path / "db"


def versions_in(directory):
    return [opened(path.read_bytes()).version for path in directory.glob("*.sst")]


@pytest.mark.parametrize("options", [{}, {"table_format": 3}])
def test_a_compaction_converts_to_format_4(directory, options):
    with nokv.open(directory, **options) as db:
        assert dict(db) == ROWS
        db.put(b"key0001", ROWS[b"key0001"])
        db.compact()
        assert dict(db) == ROWS
        assert not db.verify().damaged
    assert versions_in(directory) == [4]


def test_repair_loses_only_the_damaged_group(directory):
    (table,) = directory.glob("*.sst")
    data = bytearray(table.read_bytes())
    data[5000] ^= 1
    table.write_bytes(data)
    (lost,) = nokv.repair(directory).lost_ranges
    with nokv.open(directory) as db:
        found = dict(db)
    assert found.items() <= ROWS.items()
    assert 0 < len(ROWS) - len(found) <= 16
    assert all(lost.start <= key < lost.end for key in ROWS.keys() - found.keys())

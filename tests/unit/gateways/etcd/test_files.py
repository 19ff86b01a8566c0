"""Snapshot files survive a round trip, and damaged ones are refused."""

import io
import struct

import pytest

from nokv.errors import Corruption
from nokv.gateways.etcd.core.dump import Change, Dump
from nokv.gateways.etcd.files.bbolt import PAGE_BYTES, write_database
from tests.fuzz.etcd_files import DUMP, database_of, parse_snapshot, snapshot_of


@pytest.mark.parametrize("dump", [DUMP, Dump(1, 0, []), Dump(9, 9, [])])
def test_a_dump_comes_back(dump: Dump) -> None:
    assert parse_snapshot(snapshot_of(dump), check_hash=True) == dump


def test_damage_is_named() -> None:
    data = snapshot_of(DUMP)
    write_database(other := io.BytesIO(), {b"other": []})
    for damaged, why in (
        (b"", "not a bbolt database"),
        (b"text\n" * 10_000, "not a bbolt database"),
        (other.getvalue(), "not etcd's"),
        (data[: len(data) // 2], "cut short"),
        (data[:-32], "no checksum"),
        (data.replace(b"vvv", b"vwv", 1), "checksum is wrong"),
    ):
        with pytest.raises(Corruption, match=why):
            parse_snapshot(damaged, check_hash=True)


def test_either_meta_page_is_enough() -> None:
    data = snapshot_of(DUMP)
    for at in (0, PAGE_BYTES):
        assert parse_snapshot(data[:at] + bytes(PAGE_BYTES) + data[at + PAGE_BYTES :]) == DUMP


def test_a_branch_that_points_to_itself() -> None:
    changes = [Change(n, 0, b"k", False, bytes(PAGE_BYTES), 2, n) for n in range(2, 30)]
    data = bytearray(snapshot_of(Dump(30, 0, changes)))
    (root,) = struct.unpack_from("<Q", database_of(bytes(data)).buckets[b"key"])
    struct.pack_into("<Q", data, root * PAGE_BYTES + 24, root)
    with pytest.raises(Corruption, match="used twice"):
        parse_snapshot(data)

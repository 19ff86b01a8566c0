"""Fuzz targets for the catalog of families, range records, and a store's list of promoted families."""

from nokv.cluster.keyspace import Catalog, decode_catalog, encode_catalog, family_prefix
from nokv.cluster.mvcc.ranges import RangeKind, RangeRecord, decode_range, encode_range
from nokv.cluster.raftstore.data.views import decode_promoted, promoted_record
from nokv.errors import Corruption
from tests.fuzz.target import Target, seal_tail

RECORDS = [
    RangeRecord(RangeKind.LOCK, b"a", b"", 7, 0, b"primary", 3000),
    RangeRecord(RangeKind.TOMBSTONE, b"", b"a longer upper bound", 7, 9),
    RangeRecord(RangeKind.DROPPED, b"12345678", b"2", 7, 9),
    RangeRecord(RangeKind.FENCE, family_prefix(256), family_prefix(257), 0, 9),
]


def catalogs() -> Target:
    def parse(data: memoryview) -> None:
        try:
            names = decode_promoted(bytes(data))
        except Corruption:
            assert encode_catalog(decode_catalog(bytes(data))) == bytes(data)
        else:
            assert decode_promoted(promoted_record(names)[1]) == sorted(names)

    corpus = [encode_catalog(Catalog()), encode_catalog(Catalog({"a": 16, "né": 300}, 301))]
    return Target([*corpus, promoted_record(["a", "né"])[1]], parse, (2, 300, 9600), None, seal_tail)


def range_records() -> Target:
    """Return the range-record target. An input consists of the key's length, the key and the value."""

    def parse(data: memoryview) -> None:
        size = data[0] if len(data) else 0
        key, value = bytes(data[1 : 1 + size]), bytes(data[1 + size :])
        record = decode_range(key, value)
        assert (record.key, encode_range(record)) == (key, value)

    corpus = [bytes([len(record.key)]) + record.key + encode_range(record) for record in RECORDS]
    return Target(corpus, parse, (2, 300, 9600))

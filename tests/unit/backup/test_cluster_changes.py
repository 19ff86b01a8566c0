"""The translation of a cluster's raw changes into the write batches of a directory."""

from nokv._ext.base.batch import decode_batch
from nokv.backup.cluster_tail import Translator
from nokv.client.txn.ordering import ChangeOrder
from nokv.cluster.keyspace import (
    AREA_END,
    AREA_START,
    CATALOG_KEY,
    PLAIN,
    RESERVED,
    Catalog,
    encode_catalog,
    family_prefix,
)
from nokv.cluster.mvcc.changes import EXPIRY, ChangePage, RawChange

DELETE, PUT, EXPIRING_PUT, DELETE_RANGE = range(4)
A, B = family_prefix(256), family_prefix(257)


def put(commit_ts, key, value, expires_ms):
    return RawChange(commit_ts, key, EXPIRY.pack(expires_ms) + value, None)


def translated(*changes):
    """Return the entries for these changes of a cluster with the families a and b, in the order of a feed."""
    ordered = ChangeOrder([(b"", b"")], 1).add(b"", b"", ChangePage(list(changes), b"", 99))
    translator = Translator(Catalog({"a": 256, "b": 257}, 258), {"plain": 0, "a": 16, "b": 17})
    return [(ts, one if isinstance(one, dict) else decode_batch(one)[1]) for ts, one in translator.entries(ordered)]


def test_keys_keep_their_family_and_their_expiry_time():
    assert translated(put(5, A + b"k", b"v", 9), put(6, PLAIN.wrap(RESERVED), b"", 0)) == [
        (5, [(EXPIRING_PUT, 16, b"k", (9).to_bytes(8, "little") + b"v")]),
        (6, [(PUT, 0, RESERVED, b"")]),
    ]


def test_a_plain_range_neither_deletes_a_family_nor_hides_its_deletes():
    parts = RawChange(5, b"k", None, AREA_START), RawChange(5, AREA_END, None, b"")
    assert translated(*parts, RawChange(5, A + b"k", None, None)) == [
        (5, [(DELETE_RANGE, 0, b"k", b"\x01"), (DELETE, 16, b"k", None)])
    ]


def test_the_ranges_of_neighbouring_families_are_separated_again():
    assert translated(RawChange(5, A + b"k", None, B), RawChange(5, B, None, B + b"m")) == [
        (5, [(DELETE_RANGE, 16, b"k", b"\x11"), (DELETE_RANGE, 17, b"", b"\x11m")])
    ]


def test_a_new_family_may_take_the_id_of_a_dropped_one():
    assert translated(
        put(5, CATALOG_KEY, encode_catalog(Catalog({"b": 257}, 258)), 0),
        put(6, CATALOG_KEY, encode_catalog(Catalog({"b": 257, "c": 258}, 259)), 0),
        put(7, A + b"late", b"", 0),
        put(7, family_prefix(258) + b"k", b"", 0),
    ) == [(5, {"plain": 0, "b": 17}), (6, {"plain": 0, "b": 17, "c": 16}), (7, [(PUT, 16, b"k", b"")])]

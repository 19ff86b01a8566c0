"""The packed form of a store's answer to a watcher."""

import pytest

from nokv._ext.cluster.command import PackedPairs, pack_results
from nokv.cluster.mvcc.changes import ChangePage, RawChange, decode_page, encode_page
from nokv.errors import Corruption

TS = (7).to_bytes(8, "big")


def page_of(*pairs):
    return pack_results([(PackedPairs(list(pairs)), False), b"z", 9, None])


@pytest.mark.parametrize(
    ("data", "value", "end"),
    [
        (b"\1" + TS + b"value", b"value", None),
        (b"\1" + TS, b"", None),
        (b"\2" + TS, None, None),
        (b"\3" + TS + b"m", None, b"m"),
        (b"\3" + TS, None, b""),
    ],
)
def test_changes_have_the_documented_layout(data, value, end):
    page, packed = ChangePage([RawChange(7, b"key", value, end)], b"z", 9), page_of((b"key", data))
    assert (encode_page(page), decode_page(packed)) == (packed, page)


@pytest.mark.parametrize("value", [bytes(8), TS + b"value"])
def test_puts_with_expiry_times_have_a_kind_of_their_own(value):
    page = ChangePage([RawChange(7, b"key", value, None)], b"z", 9, has_expiries=True)
    packed = page_of((b"key", b"\4" + TS + value))
    assert (encode_page(page), decode_page(packed)) == (packed, page)
    with pytest.raises(Corruption):
        decode_page(page_of((b"key", b"\4" + TS + value), (b"other", b"\1" + TS)))


def test_each_span_of_undated_writes_is_a_further_result():
    results = [(PackedPairs([]), False), b"z", 9, None]
    page = ChangePage([], b"z", 9, undated=((0, 7), (7, 7)))
    packed = pack_results([*results, bytes(8) + TS, TS + TS])
    assert (encode_page(page), decode_page(packed)) == (packed, page)
    for malformed in (TS, 7, None):
        with pytest.raises(Corruption, match="malformed span"):
            decode_page(pack_results([*results, malformed]))


@pytest.mark.parametrize("data", [b"", b"\1" + TS[1:], b"\0" + TS, b"\4" + TS])
def test_a_change_that_is_short_or_of_an_unknown_kind_is_corruption(data):
    with pytest.raises(Corruption, match="malformed change"):
        decode_page(page_of((b"key", data)))


def test_an_answer_that_is_cut_off_or_is_not_a_page_is_corruption():
    with pytest.raises(Corruption, match="answer is malformed"):
        decode_page(page_of((b"key", b"\2" + TS))[:-3])
    with pytest.raises(Corruption, match="something else"):
        decode_page(pack_results([b"value"]))

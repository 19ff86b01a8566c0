"""The order in which a watcher releases the changes that its regions report."""

import pytest

from nokv.client.txn import ordering
from nokv.client.txn.ordering import CHANGE_BYTES, ChangeOrder
from nokv.cluster.keyspace import AREA_END, AREA_START
from nokv.cluster.mvcc.changes import ChangePage, RawChange


def put(timestamp, key, value=b""):
    return RawChange(timestamp, key, value, None)


def erase(timestamp, low, high):
    return RawChange(timestamp, low, None, high)


def add(order, low, high, resolved_ts, *changes):
    return order.add(low, high, ChangePage(list(changes), high, resolved_ts))


@pytest.fixture
def small_commits(monkeypatch):
    """Make a commit large if it has more than two changes with keys and values of one byte."""
    monkeypatch.setattr(ordering, "COMMIT_BYTES_MAX", 2 * (CHANGE_BYTES + 2))


def test_a_repeated_or_late_answer_releases_nothing_twice():
    order, changes = ChangeOrder([(b"a", b"")], 10), [erase(12, b"b", b"d"), put(12, b"a")]
    assert add(order, b"a", b"m", 12, *changes) == add(order, b"a", b"m", 12, *changes) == []
    assert add(order, b"a", b"m", 11) == [] and order.resolved_ts(b"a", b"m") == 12
    assert add(order, b"m", b"", 12, put(12, b"m")) == [*changes, put(12, b"m")]
    assert add(order, b"a", b"", 13, *changes, put(12, b"m")) == [] and order.released_ts == 13


def test_a_range_delete_is_released_once_even_if_a_part_of_it_had_arrived():
    order = ChangeOrder([(b"", b"")], 10)
    assert add(order, b"f", b"m", 12, erase(12, b"f", b"m")) == []
    assert add(order, b"", b"", 12, erase(12, b"c", b"")) == [erase(12, b"c", b"")]
    assert add(order, b"", b"", 13, erase(12, b"c", b"")) == []


def test_a_range_delete_is_cut_to_the_watched_keys():
    order = ChangeOrder([(b"", b"m")], 10)
    assert add(order, b"", b"m", 11, erase(11, b"c", b"")) == [erase(11, b"c", b"m")]


def test_a_range_is_resolved_as_far_as_its_own_keys_are():
    order = ChangeOrder([(b"a", b"z")], 10)
    add(order, b"m", b"z", 15)
    assert [order.resolved_ts(low, b"z") for low in (b"l", b"m", b"n")] == [10, 15, 15]


def test_a_range_delete_of_plain_keys_is_joined_across_the_named_families():
    order = ChangeOrder([(b"", AREA_START), (AREA_END, b"")], 10)
    assert add(order, AREA_END, b"", 12, erase(11, AREA_END, b""), erase(12, AREA_END, b"")) == []
    left = [erase(11, b"a", b"b"), erase(11, b"c", AREA_START), erase(12, b"c", b"d")]
    assert add(order, b"", AREA_START, 12, *left) == [
        erase(11, b"a", b"b"),
        erase(11, b"c", b""),
        erase(12, b"c", b"d"),
        erase(12, AREA_END, b""),
    ]


def test_a_delete_within_a_range_delete_of_its_commit_is_left_out():
    ranges = [erase(11, b"b", b"d"), erase(11, b"x", b"")]
    deletes = {key: put(11, key, None) for key in (b"z", b"d", b"c", b"b", b"a")}
    released = add(ChangeOrder([(b"", b"")], 10), b"", b"", 11, *deletes.values(), put(11, b"y"), *ranges)
    assert released == [*ranges, deletes[b"a"], deletes[b"d"], put(11, b"y")]


def test_only_the_ranges_that_keep_the_oldest_change_back_are_fetched():
    order = ChangeOrder([(b"a", b"z")], 10)
    assert order.next_ranges(10) == [] and order.next_ranges(11) == [(b"a", b"z")]
    add(order, b"a", b"f", 20, put(15, b"a"), put(18, b"a"))
    add(order, b"f", b"m", 15)
    add(order, b"m", b"t", 14)
    assert [order.next_ranges(wanted_ts) for wanted_ts in (14, 15, 17, 30)] == [[(b"t", b"z")], *[[(b"m", b"z")]] * 3]
    bounds = [(b"a", b"f"), (b"e", b"g"), (b"f", b"m"), (b"m", b"t"), (b"m", b"")]
    assert [order.resolved_ts(*one) for one in bounds] == [20, 15, 15, 14, 10]


def test_the_rest_of_a_page_that_ended_early_is_fetched_next():
    order = ChangeOrder([(b"a", b"z")], 10)
    order.add(b"a", b"z", ChangePage([], b"f", 10))
    assert order.next_ranges(30) == [(b"a", b"z")]
    order.add(b"a", b"z", ChangePage([], b"m", 15))
    assert order.next_ranges(30) == [(b"m", b"z")]
    assert add(order, b"m", b"z", 15) == [] and order.next_ranges(30) == [(b"a", b"z")]


@pytest.mark.usefixtures("small_commits")
def test_a_commit_up_to_the_limit_is_released_whole():
    order, changes = ChangeOrder([(b"a", b"z")], 10), [put(12, b"a", b"1"), put(12, b"b", b"1")]
    add(order, b"a", b"m", 12, *changes)
    add(order, b"m", b"t", 11)
    assert order.next_ranges(30) == [(b"m", b"z")]
    assert add(order, b"t", b"z", 11) == [] and not order.is_within_large_commit
    assert add(order, b"m", b"z", 12) == changes


@pytest.mark.usefixtures("small_commits")
def test_a_larger_commit_is_released_in_key_order_once_the_earlier_ones_have_been():
    order, first = ChangeOrder([(b"a", b"z")], 10), [put(12, b"a", b"1"), put(12, b"b", b"12")]
    assert add(order, b"a", b"f", 12, *first) == add(order, b"f", b"m", 11) == []
    assert order.next_ranges(12) == order.next_ranges(30) == [(b"m", b"z")] and not order.is_within_large_commit
    assert add(order, b"m", b"z", 11, put(11, b"y")) == [put(11, b"y"), *first]
    assert order.is_within_large_commit and order.next_ranges(30) == [(b"f", b"z")]
    assert add(order, b"t", b"z", 12, put(12, b"t")) == []
    assert add(order, b"f", b"m", 12, put(12, b"f")) == [put(12, b"f")] and order.released_ts == 11
    assert add(order, b"m", b"t", 12, put(12, b"m")) == [put(12, b"m"), put(12, b"t")]
    assert order.released_ts == 12 and not order.is_within_large_commit


@pytest.mark.usefixtures("small_commits")
@pytest.mark.parametrize("is_large", [False, True])
def test_the_bounds_of_earlier_answers_do_not_pile_up(is_large):
    order = ChangeOrder([(b"a", b"z")], 10)
    for number in range(20):
        key, following = b"a%02d" % number, b"a%02d" % (number + 1)
        if is_large:
            add(order, b"a", following, 11, put(11, key, bytes(1000)))
        else:
            add(order, b"a", key, 11 + number)
            add(order, key, b"z", 11 + number)
    assert len(order._starts) < 6

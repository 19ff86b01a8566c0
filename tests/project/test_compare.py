"""The verdicts of bench/compare.py, on made-up figures."""

import pytest

from bench.compare import Row, find_build


def row_with(ratios):
    return Row("get (ops/s)", ratios, [1.0] * len(ratios))


def test_a_ratio_above_one_is_better_for_rates_and_for_times():
    assert Row("get (ops/s)", [20.0], [10.0]).ratio() == 2
    assert Row("put p99 (us)", [20.0], [10.0]).ratio() == 0.5


def test_a_machine_that_slows_down_makes_no_difference():
    assert not Row("get (ops/s)", [100, 100, 100, 50, 50], [100, 100, 50, 50, 50]).differs()


@pytest.mark.parametrize(
    ("cost", "counted", "differs"),
    [(104, True, False), (106, True, True), (94, True, True), (124, False, False), (126, False, True)],
)
def test_counts_differ_by_a_twentieth_and_times_by_a_quarter(cost, counted, differs):
    assert Row("get (cost)", [cost], [100], counted=counted).differs() == differs


@pytest.mark.parametrize(("pairs", "ranks"), [(5, (1, 5)), (8, (2, 7)), (20, (6, 15))])
def test_the_interval_is_that_of_the_sign_test(pairs, ranks):
    assert row_with(list(range(1, pairs + 1))).interval() == ranks


def test_a_row_is_clear_once_its_interval_is_above_the_tolerance():
    assert not row_with([0.5] * 5).is_clear()
    assert not row_with([0.5] + [1.0] * 4).is_clear()
    assert row_with([0.5] + [1.0] * 7).is_clear()


def test_an_unknown_build_is_named():
    with pytest.raises(SystemExit, match="no-such-build is neither"):
        find_build("no-such-build")

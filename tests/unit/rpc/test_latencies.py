"""The latency histogram of a server."""

from bisect import bisect_left

from nokv.rpc.latencies import BOUNDS_S, Histogram


def test_a_bucket_includes_its_bound():
    histogram, expected = Histogram(), [0] * (len(BOUNDS_S) + 1)
    samples = [0.0, 1e9, *(bound * factor for bound in BOUNDS_S for factor in (0.99, 1, 1.01))]
    for seconds in samples:
        histogram.observe(seconds)
        expected[bisect_left(BOUNDS_S, seconds)] += 1
        assert histogram.counts == expected
    assert abs(histogram.sum_s - sum(samples)) < 1e-3


def test_a_slow_sample_is_logged_if_it_has_a_description(caplog):
    histogram = Histogram()
    histogram.observe(3.0)
    histogram.observe(0.4, "a sync")
    histogram.observe(2.0, "a sync")
    assert caplog.messages == ["a sync was slow: it took 2.00 s"]

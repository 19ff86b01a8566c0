"""Counts a server's requests and their latencies, on its event loop. Unlike prometheus_client's histogram, it takes no lock.

The counts only increase, so any number of observers can compute differences.
"""

cimport cython
from libc.stdint cimport int64_t, uint64_t

from nokv._ext.threads.clock cimport nokv_monotonic_ns

import logging
from collections import Counter

cdef enum:
    BOUND_COUNT = 16                # the length of BOUNDS_S
    SIGNIFICANT_BITS = 4            # The Meter rounds a duration up to this many significant bits.
    QUIET_NS = 1000000000           # Each histogram logs at most one slow sample in this time.
    SLOW_REPORTS = 4                # The Meter reports this many slow requests in that time, and then only much slower ones.

BOUNDS_S = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
SLOW_S = 0.5
SLOW_REQUEST_MS = 50

# C copies of the constants above, for the path of every request.
cdef double[BOUND_COUNT] bounds_s = BOUNDS_S
cdef double slow_s = SLOW_S
cdef int64_t slow_request_ns = SLOW_REQUEST_MS * 1_000_000

# Both are indexed by `request.write`.
cdef tuple PATHS = ("/nokv.v1.Kv/read", "/nokv.v1.Kv/write")
cdef tuple DESCRIPTIONS = tuple([f"the request {path}" for path in PATHS])
cdef object logger = logging.getLogger("nokv.slow")


@cython.final
cdef class Histogram:
    """A latency histogram. `counts[i]` is not cumulative and ends at `BOUNDS_S[i]`. The last bucket has no bound."""

    cdef readonly uint64_t[BOUND_COUNT + 1] counts
    cdef readonly double sum_s
    cdef int64_t quiet_until_ns

    cpdef observe(self, double seconds, str what=""):
        """Record a sample. A slow one is logged if `what` describes it."""
        cdef int bucket = 0
        while bucket < BOUND_COUNT and bounds_s[bucket] < seconds:
            bucket += 1
        self.counts[bucket] += 1
        self.sum_s += seconds
        if seconds >= slow_s and what and nokv_monotonic_ns() >= self.quiet_until_ns:
            self.quiet_until_ns = nokv_monotonic_ns() + QUIET_NS
            logger.warning("%s was slow: it took %.2f s", what, seconds)


cpdef uint64_t bucket_of(uint64_t microseconds) noexcept:
    """Return the Meter's bucket of a duration, which is the duration rounded up by at most an eighth."""
    cdef uint64_t step = 1
    while microseconds >> SIGNIFICANT_BITS >= step:
        step <<= 1
    return (microseconds + step - 1) & ~(step - 1)


@cython.final
cdef class Meter:
    """The operations that a store has answered without an error, and the number of its slow requests.

    Unless they are None, `on_answer(request, results, client)` is called for each request without an error, and
    `on_slow(request, group, client, error, nanoseconds)` for a few slow requests a second.
    """

    cdef readonly uint64_t reads, writes, slow
    cdef public object on_answer, on_slow
    cdef int64_t window_end_ns      # Reports of slow requests are limited within a window of QUIET_NS, which ends then.
    cdef int64_t slowest_ns         # the slowest request that was reported in this window
    cdef int reports                # the number of reports in this window
    cdef dict buckets               # latency in microseconds -> number of operations

    def __cinit__(self):
        self.buckets = {}

    @property
    def latencies_us(self):
        """The number of operations in each latency bucket, measured from arrival to answer."""
        return Counter(self.buckets)

    cdef count(self, request, bint write, int64_t took_ns):
        cdef uint64_t operations = (request.count or 1) if write else len(request.reads)   # a step of a transaction counts as one
        if write:
            self.writes += operations
        else:
            self.reads += operations
        bucket = <object>bucket_of(took_ns // 1000)
        self.buckets[bucket] = self.buckets.get(bucket, 0) + operations

    cdef bint count_slow(self, int64_t took_ns, int64_t now_ns) noexcept:
        """Count a slow request, and return True if it is to be reported. An overloaded store must not report them all."""
        self.slow += 1
        if now_ns >= self.window_end_ns:
            self.window_end_ns = now_ns + QUIET_NS
            self.reports = 0
            self.slowest_ns = 0
        if self.reports >= SLOW_REPORTS and took_ns < self.slowest_ns + self.slowest_ns // 2:
            return False
        self.reports += 1
        self.slowest_ns = max(self.slowest_ns, took_ns)
        return True


@cython.final
cdef class TimedReply:
    """The `reply` of a request that arrives now. It passes the answer on, and counts it in `meter` and in `histograms[path]`."""

    cdef object reply, histograms, group, client
    cdef Meter meter
    cdef int64_t began_ns

    def __cinit__(self, reply, Meter meter not None, histograms, group, client):
        self.reply = reply
        self.meter = meter
        self.histograms = histograms
        self.began_ns = nokv_monotonic_ns()
        self.group = group
        self.client = client

    def __call__(self, request, error, results, commit_ts):
        cdef int64_t took_ns = nokv_monotonic_ns() - self.began_ns
        self.reply(request, error, results, commit_ts)
        if request.watches:         # a watcher waits on purpose
            return
        cdef bint write = request.write
        (<Histogram?>self.histograms[PATHS[write]]).observe(took_ns / 1e9, DESCRIPTIONS[write])
        if error is None:
            self.meter.count(request, write, took_ns)
            if self.meter.on_answer is not None:
                self.meter.on_answer(request, results, self.client)
        if took_ns >= slow_request_ns and self.meter.count_slow(took_ns, self.began_ns + took_ns):
            if self.meter.on_slow is not None:
                self.meter.on_slow(request, self.group, self.client, error, took_ns)

"""The latency histograms of this process. They are used only on its server's event loop."""

import time
from collections import defaultdict

from nokv._ext.rpc.metering import BOUNDS_S, SLOW_S, Histogram

__all__ = ["BOUNDS_S", "COMMITS", "FSYNCS", "PEER_ROUND_TRIPS", "REQUESTS", "Histogram", "request_ended"]

_WAITS_BY_DESIGN = ("v3lockpb.", "v3electionpb.", "nokv.v1.Admin/")
"""The methods that are not logged when they are slow, by the beginning of their path after its first slash."""

FSYNCS, COMMITS, PEER_ROUND_TRIPS = Histogram(), Histogram(), Histogram()
REQUESTS: defaultdict[str, Histogram] = defaultdict(Histogram)
"""A histogram for each method path. Only existing methods are counted, so clients cannot add keys."""


def request_ended(path: str, began_s: float) -> None:
    """Record the latency of a request that started at the `time.perf_counter` value `began_s`."""
    seconds = time.perf_counter() - began_s
    logged = seconds >= SLOW_S and not path.startswith(_WAITS_BY_DESIGN, 1)
    REQUESTS[path].observe(seconds, f"the request {path}" if logged else "")

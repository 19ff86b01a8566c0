"""A `Hold` keeps the cluster from collecting the versions that a snapshot still reads. `txn/oracle.py` renews it."""

from nokv.cluster.timestamps import physical_ms

HOLD_MS = 15_000
"""The coordinator keeps the versions of a new scan or transaction for this long. Renewals come three times as often."""
SNAPSHOT_HOLD_MS = 75_000
"""The same time for a snapshot, and after each renewal. It outlasts a program that holds the GIL for a minute."""


class Hold:
    """A timestamp to read at. The versions that are visible at it are kept while this object is referenced."""

    renew_ms = SNAPSHOT_HOLD_MS
    released = False
    """Set when its transaction has ended. The traceback of an error may refer to the hold for much longer."""

    def __init__(self, timestamp: int, time_ms: int = 0) -> None:
        """`time_ms` is the Unix time of a timestamp that does not contain it, such as a revision of etcd."""
        self.timestamp = timestamp
        self.time_ms = time_ms or physical_ms(timestamp)

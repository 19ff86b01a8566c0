"""Reserves a timestamp of a running cluster, so that it can still be backed up later."""

from collections.abc import Sequence

import nokv
from nokv.admin.core.system import connect_admin
from nokv.admin.maintenance import views
from nokv.rpc.tls import load_tls


def mark(coordinators: Sequence[str], *, tls_dir: str | None = None) -> int:
    """Return a timestamp whose versions the cluster keeps for ten minutes.

    A reader at it sees every write that returned before this call, and none that begins after it.
    """
    with nokv.connect(coordinators, timeout_s=30.0, tls_dir=tls_dir) as client:
        timestamp = client.timestamp()
        snapshot = client.at(timestamp)
        # A leader gives a write outside a transaction the last timestamp that it has seen, which may be older than
        # ours. A read raises that timestamp, so every region is read once. A region that splits off before its parent
        # is read is found by the next round.
        read: set[bytes] = set()
        while True:
            regions = connect_admin(coordinators, load_tls(tls_dir)).run(views.regions)["regions"]
            starts = {key for region in regions for key in (region["start_key"], region["end_key"])} - read
            if not starts:
                return timestamp
            snapshot.get_many(sorted(starts))
            read |= starts

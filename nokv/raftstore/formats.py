"""Tracks which named formats a store may write. Everything runs on one thread.

cluster-v2 (transactions, splits, merges, entries in parts) is on once the cluster has an id. cluster-v3 (families,
range deletes) is recorded beside that id. A new cluster has both from its first start. An upgraded cluster gets them
from `nokv upgrade enable`, and until then every process can go back to the earlier release.
"""

from __future__ import annotations

from collections.abc import Callable

from nokv.control import ENABLE_HINT, FORMAT_V2, FORMAT_V3
from nokv.errors import Busy, NotSupported

__all__ = ["FormatSwitch"]

FOUNDING_NS = 5_000_000_000
"""A new cluster gets its id shortly after its start. For this long, callers are told to try again."""


class FormatSwitch:
    """Whether cluster-v2 and cluster-v3 are on. A store without a control plane has both."""

    def __init__(self, now_ns: Callable[[], int]) -> None:
        self.v2 = True
        self.v3 = True
        self._now_ns = now_ns
        self._off_since_ns: int | None = None
        self._stays_off = False  # only an operator will turn cluster-v2 on

    def begin_off(self, *, has_served: bool) -> None:
        """Start with cluster-v2 off, because the directory has no cluster id.

        If the store `has_served` without an id, its cluster is not new, so callers are refused at once instead of being
        told to try again.
        """
        self.v2, self._stays_off = False, has_served

    def note_no_cluster_id(self) -> None:
        """Record that a coordinator has said that the cluster has no id.

        A new cluster gets its id soon after its start. So the format counts as staying off only when a coordinator
        repeats this after FOUNDING_NS.
        """
        if self._off_since_ns is None:
            self._off_since_ns = self._now_ns()
        self._stays_off |= self._now_ns() - self._off_since_ns >= FOUNDING_NS

    def require(self, what: str) -> None:
        """Raise NotSupported if cluster-v2 is off, or Busy if that is not known yet. `what` names the operation."""
        if self.v2:
            return
        if not self._stays_off:
            raise Busy(f"this store does not know yet whether the format {FORMAT_V2} is on")
        raise NotSupported(f"the cluster cannot {what} while the format {FORMAT_V2} is off; {ENABLE_HINT}")

    def require_v3(self, what: str) -> None:
        """Like `require`, for cluster-v3. A store learns of both formats at once when a new cluster is founded."""
        self.require(what)
        if not self.v3:
            raise NotSupported(
                f"the cluster cannot {what} while the format {FORMAT_V3} is off; "
                f"when every process runs this release: nokv upgrade enable {FORMAT_V3}"
            )

"""May this store write what release 0.1.0 cannot read: transactions, splits, merges, and entries in parts?

It may once its cluster has an id. A new cluster gets one at its first start. A cluster of release 0.1.0 gets one from
`nokv upgrade enable`, and until then every process can go back to that release. One thread.
"""

from __future__ import annotations

from collections.abc import Callable

from nokv.control import ENABLE_HINT, NEW_FORMAT
from nokv.errors import Busy, NotSupported

__all__ = ["FormatSwitch"]

FOUNDING_NS = 5_000_000_000
"""A new cluster has its id a moment after its start. For so long callers are told to try again."""


class FormatSwitch:
    """A store without a control plane has it on."""

    def __init__(self, now_ns: Callable[[], int]) -> None:
        self.on = True
        self._now_ns = now_ns
        self._off_since_ns: int | None = None

    def begin_off(self, *, has_served: bool) -> None:
        """The directory knows no id. If it `has_served` without one, its cluster is not new, and nobody has to wait."""
        self.on = False
        if has_served:
            self._off_since_ns = self._now_ns() - FOUNDING_NS

    def heard_off(self) -> None:
        """A coordinator says that the cluster has no id."""
        if self._off_since_ns is None:
            self._off_since_ns = self._now_ns()

    def require(self, what: str) -> None:
        """`what` the store is asked to do."""
        if self.on:
            return
        if self._off_since_ns is None or self._now_ns() - self._off_since_ns < FOUNDING_NS:
            raise Busy(f"this store does not know yet whether the format {NEW_FORMAT} is on")
        raise NotSupported(f"the cluster cannot {what} while the format {NEW_FORMAT} is off; {ENABLE_HINT}")

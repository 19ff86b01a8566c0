"""Tells which transaction steps must go on under overload. Pure."""

from __future__ import annotations

from nokv.mvcc.requests import LockRanges, PutIfVersion, Step, WriteStep

__all__ = ["only_finishes"]


def only_finishes(step: Step) -> bool:
    """Return True if the step brings no new write. Delaying it would keep locks in the way of other requests."""
    return not any(isinstance(part, (WriteStep, PutIfVersion, LockRanges)) for part in step.parts)

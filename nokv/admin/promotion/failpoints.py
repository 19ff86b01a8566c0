"""Failpoints at which a test can stop a migration. Production code passes `NO_FAILPOINTS`.

The command line reads them from NOKV_FAILPOINT as `name:kill` or `name:error`, separated by commas. The names are the
milestones and stages of `checkpoint.py`. With the prefix `before-`, the failure comes before the step. Each stage of
`nokv migrate run` has one at its end too.
"""

import os
import signal
from collections.abc import Mapping
from typing import Protocol

from nokv.errors import NoKVError, UsageError


class FailpointHit(NoKVError):
    """A test asked for this failure."""


class Failpoints(Protocol):
    def hit(self, name: str) -> None:
        """Return, raise FailpointHit or kill the process, depending on how this failpoint is set."""
        ...


class _Actions:
    """Failpoints with the action "kill" or "error" for some names. All other names do nothing."""

    def __init__(self, actions: Mapping[str, str]) -> None:
        self.actions = actions

    def hit(self, name: str) -> None:
        action = self.actions.get(name)
        if action == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        if action == "error":
            raise FailpointHit(f"failpoint {name}")


NO_FAILPOINTS: Failpoints = _Actions({})


def parse_failpoints(text: str) -> Failpoints:
    """Parse the value of NOKV_FAILPOINT. Raises UsageError unless each part is `name:kill` or `name:error`."""
    actions = {}
    for part in filter(None, map(str.strip, text.split(","))):
        name, _, action = part.rpartition(":")
        if not name or action not in ("kill", "error"):
            raise UsageError(f"failpoint {part!r} is not name:kill or name:error")
        actions[name] = action
    return _Actions(actions) if actions else NO_FAILPOINTS

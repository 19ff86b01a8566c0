"""Logs refused logins at a limited rate, so that a client which keeps trying cannot fill the disk."""

import logging
import time
from collections.abc import Callable

logger = logging.getLogger("nokv.audit")

PERIOD_S = 10.0
LINES_PER_PERIOD_MAX = 5
"""Further refusals are only counted, and the next line states their number."""
NAME_CHARS_MAX = 64


class RefusedLogins:
    """Logs the refused logins of one server, with at most LINES_PER_PERIOD_MAX lines in each PERIOD_S."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._period_end_s = clock()
        self._lines_left = 0
        self._omitted = 0

    def wrong_password(self, peer: str, user: str | None) -> None:
        """Log a failed authentication. Pass None for an unknown user, because its name may be a misplaced password."""
        who = "an unknown user" if user is None else f"the user {user[:NAME_CHARS_MAX]!r}"
        self.log(peer, f"authentication failed for {who}")

    def log(self, peer: str, reason: str) -> None:
        now_s = self._clock()
        if now_s >= self._period_end_s:
            self._period_end_s = now_s + PERIOD_S
            self._lines_left = LINES_PER_PERIOD_MAX
        if not self._lines_left:
            self._omitted += 1
            return
        self._lines_left -= 1
        omitted = f" ({self._omitted} earlier refusals were not logged)" if self._omitted else ""
        self._omitted = 0
        logger.warning("refused a login from %s: %s%s", peer or "an unknown address", reason, omitted)

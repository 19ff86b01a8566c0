"""Queries the target for completions on a background thread, so that typing never blocks.

prompt-toolkit's own ThreadedCompleter would hold up the Enter key until a slow target has answered.
"""

import threading
import time
from collections.abc import Callable

from nokv.env.threads import ShieldedThread
from nokv.errors import NoKVError

KEEP_S = 2.0
Offers = dict[str, str]
"""Maps each completion candidate to the text shown next to it."""


class Lookup:
    """A cache of the latest query, called on the prompt's thread. It calls `arrived()` on the background thread."""

    def __init__(self, arrived: Callable[[], object], monotonic: Callable[[], float] = time.monotonic) -> None:
        self._arrived = arrived
        self._monotonic = monotonic
        # The latest question, the time of its answer, and the answer. One assignment replaces all three at once.
        self._latest: tuple[object, float, Offers] = (None, 0.0, {})
        self._looking = threading.Lock()  # held while the background thread runs a query

    def __call__(self, question: object, ask: Callable[[], Offers]) -> Offers:
        """Return the cached result of `question`, or no candidates yet, and start `ask` if that result is not fresh.

        At most one query runs at a time.
        """
        asked, asked_at, offers = self._latest
        if asked == question and self._monotonic() - asked_at < KEEP_S:
            return offers
        if self._looking.acquire(blocking=False):
            ShieldedThread(target=self._look, args=(question, ask), name="completion", daemon=True).start()
        return offers if asked == question else {}

    def _look(self, question: object, ask: Callable[[], Offers]) -> None:
        try:
            offers = ask()
            self._latest = (question, self._monotonic(), offers)
        except NoKVError, OSError:
            self._latest = (question, self._monotonic(), {})  # running the command will report the error
        finally:
            self._looking.release()
        self._arrived()

"""What completion asks a target, on a thread that nobody waits for: no key that is typed is ever held.

(prompt-toolkit's own ThreadedCompleter holds the Enter key until a slow target has answered.)
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Hashable

from nokv.errors import NoKVError

__all__ = ["Lookup", "Offers"]

KEEP_S = 2.0
Offers = dict[str, str]
"""A word -> what is shown beside it."""


class Lookup:
    """Called where the prompt runs. `arrived()` is called on another thread when an answer has come."""

    def __init__(self, arrived: Callable[[], object], monotonic: Callable[[], float] = time.monotonic) -> None:
        self._arrived = arrived
        self._monotonic = monotonic
        self._found: tuple[Hashable, float, Offers] = (None, 0.0, {})
        self._looking = threading.Lock()

    def __call__(self, question: Hashable, ask: Callable[[], Offers]) -> Offers:
        """The answer if it has come, else nothing. One look-up at a time is under way."""
        asked, moment, offers = self._found
        if asked == question and self._monotonic() - moment < KEEP_S:
            return offers
        if self._looking.acquire(blocking=False):
            threading.Thread(target=self._look, args=(question, ask), name="completion", daemon=True).start()
        return offers if asked == question else {}

    def _look(self, question: Hashable, ask: Callable[[], Offers]) -> None:
        try:
            offers = ask()
            self._found = (question, self._monotonic(), offers)
        except (NoKVError, OSError):
            self._found = (question, self._monotonic(), {})  # typing goes on; the verb itself will say what is wrong
        finally:
            self._looking.release()
        self._arrived()

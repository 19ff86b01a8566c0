"""Keeps Python's cycle collector from slowing down a process, above all its start.

Importing the modules of a server creates more than 100,000 objects that live until the process ends. With the default
threshold the collector walks them again and again, which takes about a fifth of the start-up time.
"""

import gc

_STARTUP_THRESHOLD = 100_000  # The imports of a command that operates a cluster stay below this.
_SERVING_THRESHOLD = 5_000  # One batch of requests exceeds Python's default, so its objects would all be walked.


def begin_startup() -> None:
    """Collect rarely until `end_startup` is called. A command that ends soon need not call it."""
    gc.set_threshold(_STARTUP_THRESHOLD)


def end_startup() -> None:
    """Exempt all present objects from later collections, and collect often enough for a server."""
    gc.freeze()
    gc.set_threshold(_SERVING_THRESHOLD)

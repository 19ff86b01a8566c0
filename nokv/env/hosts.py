"""What the program that hosts this interpreter allows."""

import sys


def threads_are_safe() -> bool:
    """Return False in the master process of uWSGI. It keeps the GIL while it forks a worker, and the worker hangs if a
    thread was waiting for the GIL at that time."""
    worker_id = getattr(sys.modules.get("uwsgi"), "worker_id", None)
    return worker_id is None or worker_id() != 0

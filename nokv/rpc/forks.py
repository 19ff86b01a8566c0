"""Detects the use of grpcio in a forked child, where the threads that the parent started no longer exist.

Import this module before grpc. On import, grpc decides once whether to install fork handlers. They crash some children,
so they are disabled unless the environment asks for them.
"""

import os
import sys

from nokv.errors import Closed

_SUPPORT = "GRPC_ENABLE_FORK_SUPPORT"

if "grpc" not in sys.modules and _SUPPORT not in os.environ:
    os.environ[_SUPPORT] = "0"
    try:
        import grpc  # noqa: F401
    finally:
        del os.environ[_SUPPORT]

_used = False  # grpcio's threads run in this process
_lost = False  # they ran in the parent process, and are missing here


def _forked() -> None:
    global _lost
    _lost = _lost or _used


os.register_at_fork(after_in_child=_forked)


def note_use() -> None:
    """Call this before using grpcio. Raises Closed in a child of a process that used it, where calls would hang."""
    global _used
    if _lost:
        hint = 'start workers with multiprocessing.get_context("spawn")'
        raise Closed("this process was forked from one that had used gRPC", hint=hint)
    _used = True

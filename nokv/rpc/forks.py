"""The process that gRPC's threads live in: in a child of a process that has used them they are missing, and we say so.

Import this before grpc. When grpc is imported it looks once whether to install handlers for forks. Some children die in
them, so they stay out unless the environment asks for them.
"""

from __future__ import annotations

import os
import sys

from nokv.errors import Closed

__all__ = ["note_use"]

_SUPPORT = "GRPC_ENABLE_FORK_SUPPORT"

if "grpc" not in sys.modules and _SUPPORT not in os.environ:
    os.environ[_SUPPORT] = "0"
    try:
        import grpc  # noqa: F401
    finally:
        del os.environ[_SUPPORT]

_used = False  # gRPC's threads run in this process
_lost = False  # they ran in the process that this one was forked from, and are missing here


def _forked() -> None:
    global _lost
    _lost = _lost or _used


os.register_at_fork(after_in_child=_forked)


def note_use() -> None:
    """Before gRPC's threads start. Closed in a process that was forked from one with them: gRPC would never answer."""
    global _used
    if _lost:
        hint = 'start workers with multiprocessing.get_context("spawn")'
        raise Closed("this process was forked from one that had used gRPC", hint=hint)
    _used = True

"""Raises a server's limit on open files, and keeps clients from using the descriptors that its engine needs."""

import logging
import resource

logger = logging.getLogger("nokv.server")

OWN_FILES = 512
"""The minimum number of descriptors reserved for the engine, other members and the metrics port."""
WANTED_FILES = (1 << 20, 1 << 16, 10_240)
"""The limits to try, in order. macOS rejects some values that are within its reported hard limit."""


def room_for_connections(wanted: int) -> int:
    """Raise the soft limit of open files to the hard one. Return how many of the `wanted` connections fit."""
    files, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if files == resource.RLIM_INFINITY:
        return wanted
    for limit in WANTED_FILES:
        limit = limit if hard == resource.RLIM_INFINITY else min(limit, hard)
        if limit <= files:
            break
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
        except ValueError, OSError:
            continue
        files = limit
    # The server keeps an eighth for itself, or OWN_FILES if that is more, but never more than half.
    reserved = max(OWN_FILES, files // 8)
    allowed = min(wanted, max(files - reserved, files // 2))
    if allowed < wanted:
        logger.warning("the limit of %d open files (ulimit -n) allows only %d clients", files, allowed)
    return allowed


def room_for_monitors() -> int:
    """Return how many connections a metrics port may take, which is a small part of the reserved descriptors."""
    files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return max(OWN_FILES // 4, files // 32)

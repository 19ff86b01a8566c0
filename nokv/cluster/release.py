"""Converts the release that a store, a coordinator or a meta-root reports to protobuf and back."""

from __future__ import annotations

from collections.abc import Collection

from nokv._version import __version__
from nokv.cluster.control import FORMATS, Release
from nokv.pb import meta_pb2

__all__ = ["formats_on", "own_release", "release_from_pb"]


def formats_on(cluster_id: str, *, v3: bool, v4: bool, v5: bool) -> list[str]:
    """Return the formats that are on for a process that knows this cluster id. An empty id means that it knows none."""
    # The first format comes with the cluster id, and each later one is switched on only after those before it.
    return list(FORMATS)[: 1 + v3 + v4 + v5] if cluster_id else []


def own_release(enabled: Collection[str]) -> meta_pb2.Release:
    """Return the report of this process. `enabled` names the formats that it knows to be switched on."""
    return meta_pb2.Release(version=__version__, formats=FORMATS, enabled=[name for name in FORMATS if name in enabled])


def release_from_pb(message: meta_pb2.Release) -> Release | None:
    """Return the release in a report, or None if the report is empty, as those of releases 0.1.0 and 0.2.0 are."""
    return Release(message.version, tuple(message.formats), tuple(message.enabled)) if message.version else None

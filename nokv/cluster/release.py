"""The report in which a store, a coordinator or a meta-root names its release and its formats."""

from nokv._version import __version__
from nokv.cluster.control import FORMATS
from nokv.pb import meta_pb2


def own_release(*, is_converted: bool) -> meta_pb2.Release:
    """Return the report of this process. `is_converted` is True if it knows that its cluster has the newest format."""
    return meta_pb2.Release(version=__version__, formats=FORMATS, enabled=FORMATS if is_converted else ())

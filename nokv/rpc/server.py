"""Creates NoKV's gRPC servers, which check each caller's cluster id (`cluster.py`) and role (`access.py`)."""

from typing import Any

from nokv.errors import InvariantError, WrongCluster
from nokv.rpc.access import guarded
from nokv.rpc.cluster import CLUSTER_KEY, ClusterId
from nokv.rpc.errors import control_error_form
from nokv.rpc.http2.metadata import Metadata
from nokv.rpc.http2.server import Server
from nokv.rpc.http2.status import UNPROCESSED, StatusCode
from nokv.rpc.limits import Limits
from nokv.rpc.roles import Role, rule_of

REQUEST_BYTES_MAX = 4 << 20
PREWRITE_BYTES_MAX = 16 << 20
_DATA_PATH = ("/nokv.v1.Kv/", "/nokv.v1.TxnKv/")
"""The services through which clients read and write keys."""
_ROUTING = frozenset(f"/nokv.v1.Coordinator/{name}" for name in ("GetRegionByKey", "GetTimestamp", "Tso"))
"""The coordinator's calls that clients make for their reads and writes."""


class _GuardedServer(Server):
    """A server that checks the caller's role for every NoKV method, and has size limits by method."""

    def is_vital(self, path: str) -> bool:
        """Return True outside the data path, so that members and operators can still reach a server that is full."""
        return path.startswith("/nokv.") and not path.startswith(_DATA_PATH) and path not in _ROUTING

    def bytes_max_of(self, path: str) -> int:
        """Return the large size limit for calls between members and for a store's data path, and else the small one."""
        if path.startswith("/nokv.v1."):
            call = path.removeprefix("/nokv.v1.")
            if call == "Kv/Batch" or rule_of(call).role is Role.NODE:
                return self.message_bytes_max
            if call == "TxnKv/KvPrewrite":
                return min(self.message_bytes_max, PREWRITE_BYTES_MAX)
        return self.request_bytes_max

    def add_unary(self, path: str, handler: Any) -> None:
        if path.startswith("/nokv."):
            raise InvariantError(f"{path} would be served without a check of the caller's role")
        super().add_unary(path, handler)

    def method(self, path: str, metadata: Metadata) -> Any:
        """Return the handler for `path`, wrapped in the check of the role if it is a NoKV method."""
        handler = super().method(path, metadata)
        if handler is None or not path.startswith("/nokv."):
            return handler
        return guarded(path.removeprefix("/nokv.v1."), handler)


def refusal_of(cluster: ClusterId, metadata: Any) -> str:
    """Return the reason for refusing a call with this metadata, or "" if it is accepted."""
    if not cluster.value:
        return ""
    for key, value in metadata or ():
        if key == CLUSTER_KEY:
            return cluster.refusal(value if isinstance(value, str) else value.decode("ascii", "replace"))
    return ""


def open_server(message_bytes_max: int, cluster: ClusterId, limits: Limits | None = None) -> Server:
    """Create a server for one event loop. Add its services, give it a port (`transport.bind`), and then start it."""

    def refuses(method: str, metadata: Metadata) -> tuple[StatusCode, str, Metadata] | None:
        """Return the status, the details and the trailers that refuse a call from another cluster, or else None."""
        reason = refusal_of(cluster, metadata) if method.startswith("/nokv.") else ""
        if not reason:
            return None
        name, status = control_error_form(WrongCluster(reason))
        return StatusCode[status], reason, (("nokv-error", name), UNPROCESSED)

    server = _GuardedServer(message_bytes_max=message_bytes_max, refuses=refuses, limits=limits)
    server.request_bytes_max = min(message_bytes_max, REQUEST_BYTES_MAX)
    return server

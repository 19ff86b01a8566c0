"""Helpers for all clients: adding the cluster id to calls (`cluster.py`), and translating failures (`errors.py`)."""

from collections.abc import Callable
from typing import Any, Protocol

from google.protobuf.message import DecodeError

from nokv.errors import NoKVError, UsageError
from nokv.pb import meta_pb2
from nokv.rpc.cluster import CLUSTER_KEY, ClusterId
from nokv.rpc.errors import error_from_name, error_of_status
from nokv.rpc.region import Region
from nokv.rpc.region_wire import current_region
from nokv.rpc.transport import Dialer, is_oversize, short_details


class FailedCall(Protocol):
    """The interface shared by this package's `RpcError` and grpcio's."""

    def code(self) -> Any: ...

    def details(self) -> str | None: ...

    def trailing_metadata(self) -> Any: ...


def trailers(error: FailedCall) -> dict[str, Any]:
    """Return the trailing metadata of a failed call by its keys."""
    metadata: Any = error.trailing_metadata() or ()
    return dict(metadata)


def is_reported(error: FailedCall) -> bool:
    """Return True if the server itself reported the error, as opposed to a connection failure or a timeout."""
    return "nokv-error" in trailers(error)


def error_from_rpc(error: FailedCall, source: str = "") -> NoKVError:
    """Translate a failed call into the error that the server reported, or else the one that its status implies.

    `source` names the server in the message.
    """
    metadata = trailers(error)
    details = short_details(error.details() or "") or error.code().name.lower().replace("_", " ")
    message = f"{source}: {details}" if source else details
    if is_reported(error):
        return error_from_name(
            str(metadata["nokv-error"]),
            message,
            hint=str(metadata.get("nokv-hint", "")),
            address=str(metadata.get("nokv-leader", "")),
            regions=_regions(metadata.get("nokv-region-bin", b"")),
        )
    if error.code().name == "RESOURCE_EXHAUSTED" and is_oversize(details):
        return UsageError(message)
    return error_of_status(error.code().name)(message)


def _regions(data: bytes) -> tuple[Region, ...]:
    """Return the region that came with an error as a 1-tuple, or () if there is none or it cannot be read."""
    try:
        return current_region(meta_pb2.Region.FromString(data)) if data else ()
    except DecodeError:
        return ()


class ClusterChannel:
    """Wraps a channel so that every call carries the cluster id."""

    def __init__(self, channel: Any, cluster: ClusterId) -> None:
        self._channel = channel
        self._cluster = cluster

    def __getattr__(self, name: str) -> Any:
        return getattr(self._channel, name)

    async def __aenter__(self) -> ClusterChannel:
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self._channel.close(None)

    def _carrying(self, call: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a stub's method so that it adds the cluster id to its metadata, once the id is known."""
        cluster = self._cluster

        def send(*arguments: Any, metadata: Any = None, **options: Any) -> Any:
            if cluster.value:
                metadata = (*(metadata or ()), (CLUSTER_KEY, cluster.value))
            return call(*arguments, metadata=metadata, **options)

        return send

    def unary_unary(self, *arguments: Any, **options: Any) -> Callable[..., Any]:
        return self._carrying(self._channel.unary_unary(*arguments, **options))

    def unary_stream(self, *arguments: Any, **options: Any) -> Callable[..., Any]:
        return self._carrying(self._channel.unary_stream(*arguments, **options))

    def stream_unary(self, *arguments: Any, **options: Any) -> Callable[..., Any]:
        return self._carrying(self._channel.stream_unary(*arguments, **options))

    def stream_stream(self, *arguments: Any, **options: Any) -> Callable[..., Any]:
        return self._carrying(self._channel.stream_stream(*arguments, **options))


class ClusterDialer(Dialer):
    """A `Dialer` whose channels carry the cluster id."""

    def __init__(self, dialer: Dialer, cluster: ClusterId) -> None:
        super().__init__(dialer.tls, message_bytes_max=dialer.message_bytes_max)
        self._cluster = cluster

    def __call__(self, address: str) -> ClusterChannel:
        return ClusterChannel(super().__call__(address), self._cluster)


def with_cluster(dial: Callable[[str], Any], cluster: ClusterId) -> Callable[[str], Any]:
    """Wrap `dial` so that its channels carry the cluster id."""
    if isinstance(dial, Dialer):
        return ClusterDialer(dial, cluster)

    return lambda address: ClusterChannel(dial(address), cluster)

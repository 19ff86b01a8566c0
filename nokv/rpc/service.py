"""What the gRPC services of all NoKV servers have in common: health, reflection, and the reporting of errors."""

import functools
import inspect
import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, NoReturn

from google.protobuf.descriptor_pool import Default, DescriptorPool
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection, reflection_pb2, reflection_pb2_grpc

from nokv.errors import NoKVError
from nokv.pb import diagnostics_pb2

_Unary = Callable[[Any, Any, Any], Awaitable[object]]


def reports_errors[S: type](abort: Callable[[Any, NoKVError], Awaitable[NoReturn]]) -> Callable[[S], S]:
    """Decorate a servicer, so that a NoKVError of a unary method ends its call with `abort(context, error)`."""

    def guarded(handler: _Unary) -> _Unary:
        @functools.wraps(handler)
        async def call(servicer: object, request: object, context: object) -> object:
            try:
                return await handler(servicer, request, context)
            except NoKVError as error:
                await abort(context, error)

        return call

    def decorate(servicer: S) -> S:
        for name, handler in list(vars(servicer).items()):
            if name[0].isupper() and inspect.iscoroutinefunction(handler):
                setattr(servicer, name, guarded(handler))
        return servicer

    return decorate


def stats_to_pb(stats: Mapping[str, object]) -> diagnostics_pb2.StatsResponse:
    """Return the answer to the call Stats, given a server's statistics."""
    return diagnostics_pb2.StatsResponse(json=json.dumps(stats, default=str))


class _WithMethods:
    """A pool of descriptors that also finds the file of a method, as reflection requires. Protobuf's own does not."""

    def __init__(self, pool: Any) -> None:
        self._pool = pool

    def FindFileContainingSymbol(self, name: str) -> Any:
        try:
            return self._pool.FindFileContainingSymbol(name)
        except KeyError:
            return self._pool.FindMethodByName(name).containing_service.file

    def __getattr__(self, name: str) -> Any:
        return getattr(self._pool, name)


async def add_common_services(server: Any, *names: str, files: Sequence[bytes] = ()) -> Any:
    """Add health and reflection to `server` before it starts. `names` are the full names of its own services.

    Reflection uses the serialized descriptors in `files`, or by default those that the process has imported.
    Return the health servicer, in which every name is SERVING.
    """
    servicer: Any = health.aio.HealthServicer()
    health_pb2_grpc.add_HealthServicer_to_server(servicer, server)
    for name in ("", *names):
        await servicer.set(name, health_pb2.HealthCheckResponse.SERVING)
    pool: Any = DescriptorPool() if files else Default()
    if files:
        for file in (*files, health_pb2.DESCRIPTOR.serialized_pb, reflection_pb2.DESCRIPTOR.serialized_pb):
            pool.AddSerializedFile(file)
    services: Any = reflection.aio.ReflectionServicer(
        (*names, health.SERVICE_NAME, reflection.SERVICE_NAME), _WithMethods(pool)
    )
    reflection_pb2_grpc.add_ServerReflectionServicer_to_server(services, server)  # type: ignore[no-untyped-call]
    return servicer

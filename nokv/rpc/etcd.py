"""The methods of the etcd v3 API and their paths on the wire, for servers and clients.

NoKV's copy of etcd's messages uses its own protobuf package (proto/nokv/pb/etcd.proto), but the paths use etcd's.
"""

from dataclasses import dataclass
from typing import Any

from google.protobuf.descriptor_pb2 import FileDescriptorProto

from nokv.pb import etcd_pb2


@dataclass(frozen=True, slots=True)
class EtcdMethod:
    service: str
    name: str
    request: Any
    response: Any
    request_streaming: bool
    response_streaming: bool

    @property
    def path(self) -> str:
        return f"/{_package_of(self.service)}.{self.service}/{self.name}"


def _package_of(service: str) -> str:
    return {"Lock": "v3lockpb", "Election": "v3electionpb"}.get(service, "etcdserverpb")


METHODS: dict[str, EtcdMethod] = {
    method.name: EtcdMethod(
        service.name,
        method.name,
        getattr(etcd_pb2, method.input_type.name),
        getattr(etcd_pb2, method.output_type.name),
        method.client_streaming,
        method.server_streaming,
    )
    for service in etcd_pb2.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}
"""The methods by name, which is unique across the services."""


def service_descriptors() -> list[bytes]:
    """Return the descriptors for reflection: etcd.proto, and files that declare its services under etcd's names."""
    ours = FileDescriptorProto.FromString(etcd_pb2.DESCRIPTOR.serialized_pb)
    files = [ours]
    for service in ours.service:
        name, package = f"etcd/{service.name.lower()}.proto", _package_of(service.name)
        files.append(FileDescriptorProto(name=name, package=package, dependency=[ours.name], service=[service]))
    return [file.SerializeToString() for file in files]


class EtcdStub:
    """A stub for all etcd services, on a NoKV or grpcio channel. For example: `EtcdStub(channel).Put(request)`."""

    def __init__(self, channel: Any) -> None:
        self._channel = channel

    def __getattr__(self, name: str) -> Any:
        if name not in METHODS:
            raise AttributeError(f"etcd has no method {name}")
        method = METHODS[name]
        requests = "stream" if method.request_streaming else "unary"
        responses = "stream" if method.response_streaming else "unary"
        make = getattr(self._channel, f"{requests}_{responses}")
        serialize, deserialize = method.request.SerializeToString, method.response.FromString
        call = make(method.path, request_serializer=serialize, response_deserializer=deserialize)
        setattr(self, name, call)  # so that the next use does not get here
        return call

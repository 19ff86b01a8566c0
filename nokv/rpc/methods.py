"""Creates a single client method of a service. A generated stub would create all of them, and import grpcio."""

from typing import Any

from google.protobuf.message_factory import GetMessageClass


def method(channel: Any, file: Any, service: str, name: str) -> Any:
    """Return the callable that a stub of `service` has as `name`. `file` is the generated module's DESCRIPTOR."""
    descriptor = file.services_by_name[service].methods_by_name[name]
    requests = "stream" if descriptor.client_streaming else "unary"
    responses = "stream" if descriptor.server_streaming else "unary"
    return getattr(channel, f"{requests}_{responses}")(
        f"/{descriptor.containing_service.full_name}/{name}",
        request_serializer=GetMessageClass(descriptor.input_type).SerializeToString,
        response_deserializer=GetMessageClass(descriptor.output_type).FromString,
    )

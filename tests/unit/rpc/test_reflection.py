"""Reflection finds every name that it lists, which `grpcurl describe` relies on."""

import grpc
import pytest
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from nokv.pb import kv_pb2
from nokv.rpc.etcd import service_descriptors
from nokv.rpc.service import add_common_services


@pytest.mark.parametrize(
    ("method", "files"),
    [(f"{kv_pb2.DESCRIPTOR.package}.Kv.Batch", ()), ("etcdserverpb.KV.Put", service_descriptors())],
    ids=["imported", "given"],
)
async def test_a_method_leads_to_its_file(method, files):
    server = grpc.aio.server()
    await add_common_services(server, files=files)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", [("grpc.enable_http_proxy", 0)]) as channel:
            names = (method, method.rpartition(".")[0], f"{method}s")
            requests = [reflection_pb2.ServerReflectionRequest(file_containing_symbol=name) for name in names]
            call = reflection_pb2_grpc.ServerReflectionStub(channel).ServerReflectionInfo(iter(requests))
            found = [answer.WhichOneof("message_response") async for answer in call]
    finally:
        await server.stop(None)
    assert found == ["file_descriptor_response", "file_descriptor_response", "error_response"]

"""A client that uses only grpcio and stubs generated from `proto/`. Run by `test_stock_grpc_client.py`.

    python stock_grpc_client.py STUBS META_ROOT COORDINATOR STORE

Prints one JSON object: the status of every method for an empty request, and the results of a few real calls.
"""

import importlib
import json
import sys
import time
from typing import Any

import grpc
from google.protobuf.message_factory import GetMessageClass

TIMEOUT_S = 20.0
FORMAT_VERSION, WRITES, READS, PUT, GET = 1, 1, 2, 1, 3  # docs/internals/formats/command.md


def crc32c(data: bytes) -> int:
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = (crc >> 1) ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


def pack_command(kind: int, operation: int, *fields: bytes) -> bytes:
    """Encode a batch of one command. Each field must be shorter than 128 bytes, so that its length takes one byte."""
    body = bytes([FORMAT_VERSION, kind, 1, operation]) + b"".join(bytes([len(field)]) + field for field in fields)
    return body + crc32c(body).to_bytes(4, "little")


def status_of(stub: Any, method: Any, request: Any) -> str:
    try:
        reply = getattr(stub, method.name)(iter([request]) if method.client_streaming else request, timeout=TIMEOUT_S)
        if method.server_streaming:
            next(reply, None)
            reply.cancel()
    except grpc.RpcError as error:
        return error.code().name
    return "OK"


def call_every_method(messages: Any, service: str, stub: Any) -> dict[str, str]:
    """Send an empty request to each method of `service`, and return the name of the status that each one gives."""
    statuses = {}
    for method in messages.DESCRIPTOR.services_by_name[service].methods:
        request = GetMessageClass(method.input_type)()
        if method.name == "DrainStore":
            request.undo = True  # an empty request would drain the store
        # A slow sync lets the coordinator's lease run out for a moment.
        deadline = time.monotonic() + TIMEOUT_S
        while (status := status_of(stub, method, request)) == "UNAVAILABLE" and time.monotonic() < deadline:
            time.sleep(0.1)  # polling interval
        statuses[f"{service}.{method.name}"] = status
    return statuses


def main(stubs_directory: str, meta_root: str, coordinator: str, store: str) -> None:
    sys.path.insert(0, stubs_directory)  # its `nokv` package hides the installed one
    services = [
        ("root", "Root", meta_root),
        ("coordinator", "Coordinator", coordinator),
        ("kv", "Kv", store),
        ("txn", "TxnKv", store),
        ("admin", "Admin", store),
        ("raft", "RaftTransport", store),
    ]
    pb, stubs, statuses = {}, {}, {}
    for name, service, address in services:
        pb[name] = importlib.import_module(f"nokv.pb.{name}_pb2")
        channel = grpc.insecure_channel(address, options=[("grpc.enable_http_proxy", 0)])
        stubs[name] = getattr(importlib.import_module(f"nokv.pb.{name}_pb2_grpc"), f"{service}Stub")(channel)

    def batch(region: Any, commands: bytes, write: bool) -> Any:
        context = pb["kv"].RegionContext(
            region_id=region.region_id, epoch=region.epoch, store_id=region.peers[0].store_id
        )
        group = pb["kv"].RegionCommands(
            request_id=1, context=context, write=write, deadline_ms=10_000, commands=commands
        )
        requests = iter([pb["kv"].KvBatchRequest(groups=[group])])
        (response,) = stubs["kv"].Batch(requests, timeout=TIMEOUT_S, metadata=[("nokv-resumes-scans", "1")])
        return response.replies[0]

    route = (
        stubs["coordinator"].GetRegionByKey(pb["coordinator"].GetRegionByKeyRequest(key=b"k"), timeout=TIMEOUT_S).route
    )
    put = batch(route.region, pack_command(WRITES, PUT, b"k", b"value"), write=True)
    get = batch(route.region, pack_command(READS, GET, b"k"), write=False)
    results = {
        "store_address": route.stores[0].address,
        "errors": [put.error.message, get.error.message],
        "commit_ts": put.commit_ts,
        "get_results": get.results[:-4].hex(),
        "hosted": stubs["admin"].RegionStatus(pb["admin"].RegionStatusRequest(region_id=1), timeout=TIMEOUT_S).hosted,
        "root_leader": stubs["root"].Status(pb["root"].RootStatusRequest(), timeout=TIMEOUT_S).leader_id,
    }
    for name, service, _ in services:
        statuses |= call_every_method(pb[name], service, stubs[name])
    modules = [module.__file__ for name, module in sys.modules.items() if name.split(".")[0] == "nokv"]
    print(json.dumps({"statuses": statuses, "modules": modules, **results}))


if __name__ == "__main__":
    main(*sys.argv[1:])

"""Every call of every service, with a certificate of every role, compared with docs/internals/server_design.md."""

import importlib
import logging
import pkgutil
import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.message_factory import GetMessageClass

import nokv.pb
from nokv.errors import NotAllowed, UsageError
from nokv.pb import admin_pb2
from nokv.rpc import certificates
from nokv.rpc.certificates import init_ca, issue
from nokv.rpc.client import error_from_rpc
from nokv.rpc.cluster import ClusterId
from nokv.rpc.http2.status import EOF, RpcError
from nokv.rpc.roles import RULES, Role, role_of_units
from nokv.rpc.server import open_server
from nokv.rpc.tls import Tls
from nokv.rpc.transport import bind, open_channel
from tests.unit.rpc.conftest import HOSTS, NOW

FILES = [
    importlib.import_module(f"nokv.pb.{module.name}").DESCRIPTOR
    for module in pkgutil.iter_modules(nokv.pb.__path__)
    if module.name.endswith("_pb2")
]
CALLS = {
    f"{service.name}/{method.name}": method
    for file in FILES
    if file.package == "nokv.v1"
    for service in file.services_by_name.values()
    for method in service.methods
}
PAGE = (Path(__file__).parents[3] / "docs/internals/server_design.md").read_text()
DOCUMENTED = {
    f"{service}/{name}": role
    for service, role, names in re.findall(r"^\| (\w+) \| (reader|writer|admin|node) \| (.*) \|$", PAGE, re.MULTILINE)
    for name in names.split(", ")
}
HAS = {
    "reader": {"reader"},
    "writer": {"reader", "writer"},
    "admin": {"reader", "writer", "admin"},
    "node": {"reader", "writer", "admin", "node"},
    "without-role": {"reader", "writer", "admin", "node"},
    "misspelled": set(),
}


@pytest.fixture(scope="module")
def ca(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("roles")
    init_ca(path, now=NOW)
    for role in Role:
        issue(path, role, HOSTS, role=role, now=NOW)
    with pytest.MonkeyPatch.context() as patch:
        for name, prefix in (("without-role", "department of "), ("misspelled", "nokv:x")):
            patch.setattr(certificates, "UNIT_PREFIX", prefix)
            issue(path, name, role="reader", now=NOW)
    return path


class EveryCall(grpc.GenericRpcHandler):
    """Serves each call with its own streaming type, and records that it was reached."""

    def __init__(self) -> None:
        self.reached: set[str] = set()
        self.address = ""

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> Any:
        call = handler_call_details.method.removeprefix("/nokv.v1.")
        method = CALLS.get(call, CALLS["Kv/About"])

        async def one(request: Any, context: Any) -> bytes:
            self.reached.add(call)
            if getattr(request, "region_id", 0) == 404:
                await context.abort(grpc.StatusCode.NOT_FOUND, "no such\nregion")
            return b""

        async def many(request: Any, context: Any) -> AsyncIterator[bytes]:
            yield await one(request, context)

        kinds = ("unary", "stream")
        make = getattr(grpc, f"{kinds[method.client_streaming]}_{kinds[method.server_streaming]}_rpc_method_handler")
        return make(many if method.server_streaming else one, GetMessageClass(method.input_type).FromString)


@pytest.fixture
async def served(ca: Path, caplog: pytest.LogCaptureFixture) -> AsyncIterator[EveryCall]:
    caplog.set_level(logging.INFO, "nokv.audit")
    server, calls = open_server(1 << 20, ClusterId()), EveryCall()
    server.add_generic_rpc_handlers((calls,))
    calls.address = bind(server, "127.0.0.1:0", Tls(ca / "node"))
    await server.start()
    yield calls
    await server.stop(0)


async def allowed(channel: Any, call: str, request: bytes = b"") -> bool:
    answers = channel.unary_stream(f"/nokv.v1.{call}")(request, timeout=30.0)
    try:
        while await answers.read() is not EOF:
            pass
    except RpcError as error:
        if not isinstance(error_from_rpc(error), NotAllowed):
            raise
        return False
    return True


def test_every_call_has_a_rule_and_a_row_in_the_docs() -> None:
    assert CALLS.keys() == RULES.keys()
    assert {call: rule.role for call, rule in RULES.items()} == DOCUMENTED


@pytest.mark.sample(1)
@pytest.mark.parametrize("who", HAS)
async def test_every_call_with_every_role(
    who: str, ca: Path, served: EveryCall, caplog: pytest.LogCaptureFixture
) -> None:
    needs = DOCUMENTED | {"Admin/WithoutRow": "node"}
    async with open_channel(served.address, Tls(ca / who)) as channel:
        answered = {call for call in needs if await allowed(channel, call)}
    assert answered == served.reached == {call for call, role in needs.items() if role in HAS[who]}

    def logged(outcome: str) -> set[str]:
        return set(re.findall(rf"(\w+/\w+)\S*, asked by {who} .*: {outcome}", caplog.text))

    assert logged("refused") == needs.keys() - answered
    assert logged("begun") == logged("done") == {call for call in answered if needs[call] == "admin"}


async def test_the_log_has_the_outcome_in_one_line_and_no_key(
    ca: Path, served: EveryCall, caplog: pytest.LogCaptureFixture
) -> None:
    request = admin_pb2.SplitRegionRequest(region_id=404, key=b"secret").SerializeToString()
    async with open_channel(served.address, Tls(ca / "admin")) as channel:
        with pytest.raises(RpcError):
            await allowed(channel, "Admin/SplitRegion", request)
    assert caplog.messages[-1].startswith("Admin/SplitRegion(region_id=404, key=<6 bytes>), asked by admin (admin) at")
    assert caplog.messages[-1].endswith(r"failed: 'no such\nregion'")


@pytest.mark.parametrize(
    ("units", "role"),
    [
        ([], Role.NODE),
        (["sales", "nokv:writer"], Role.WRITER),
        (["NoKV:Reader"], Role.READER),
        (["nokv:admin", "nokv:reader"], Role.READER),
        (["nokv:admin", "nokv:"], None),
    ],
)
def test_the_role_of_a_subject(units: list[str], role: Role | None) -> None:
    assert role_of_units(units) is role


def test_renewing_never_raises_a_role(ca: Path) -> None:
    assert issue(ca, "store", HOSTS, now=NOW).role == "node"
    assert issue(ca, "alice", now=NOW).role == "admin"
    issue(ca, "alice", role="reader", renew=True, now=NOW)
    assert issue(ca, "alice", HOSTS, renew=True, now=NOW).role == "reader"
    (ca / "alice/tls.crt").write_text("damaged")
    for name in ("alice", "misspelled"):
        with pytest.raises(UsageError, match="cannot be read"):
            issue(ca, name, renew=True, now=NOW)
    with pytest.raises(UsageError, match="not a role"):
        issue(ca, "bob", role="root", now=NOW)

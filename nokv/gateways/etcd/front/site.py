"""Registers all services on the client port, and answers its ordinary HTTP requests."""

from collections.abc import Callable, Iterable
from dataclasses import replace
from posixpath import basename, dirname
from urllib.parse import parse_qs

from prometheus_client import Metric, generate_latest

from nokv._version import __version__
from nokv.gateways.etcd.binding import bind_services, identify
from nokv.gateways.etcd.core.commands import FORMAT
from nokv.gateways.etcd.front.election import add_election
from nokv.gateways.etcd.front.json_gateway import ROUTES, answer, json_response
from nokv.gateways.etcd.front.lock import add_lock
from nokv.gateways.etcd.front.metrics import Metrics
from nokv.gateways.etcd.front.snapshot import SnapshotService
from nokv.gateways.etcd.services import Services
from nokv.gateways.etcd.services.maintenance import VERSION
from nokv.pb import etcd_pb2 as pb
from nokv.rpc.etcd import METHODS, service_descriptors
from nokv.rpc.http2.server import Server
from nokv.rpc.http2.status import RpcError
from nokv.rpc.http2.web import Request, Response, Site
from nokv.rpc.service import add_common_services

BODY_BYTES_MAX = 4 << 20
PROBES = (
    "/health",
    "/livez",
    "/livez/serializable_read",
    "/readyz",
    *(f"/readyz/{check}" for check in ("data_corruption", "serializable_read", "linearizable_read", "non_learner")),
)
VERSIONS = {
    "etcdserver": VERSION,
    "etcdcluster": VERSION.rpartition(".")[0] + ".0",
    "nokv": __version__,
    "nokv_formats": ",".join(f"etcd-v{number}" for number in range(1, FORMAT + 1)),
}
"""The answer to /version. All values are strings, because some clients decode it as a map of strings."""


async def serve_clients(server: Server, services: Services, vitals: Callable[[], Iterable[Metric]]) -> Pages:
    """Register the gRPC services and HTTP pages with `server`, which must not be started yet.

    `vitals()` returns further metrics of the process, for /metrics."""
    add_lock(services)
    add_election(services)
    SnapshotService(services.gate).register()
    pages = Pages(services, Metrics(services.node, bind_services(server, services), vitals))
    server.site = Site(pages.respond, body_bytes_max=max(BODY_BYTES_MAX, 2 * services.node.config.request_bytes_max))
    server.request_bytes_max = services.node.config.request_bytes_max + (512 << 10)  # etcd's allowance for gRPC
    # A method's path is /SERVICE/METHOD, so these are the names of the services.
    names = sorted({method.path.split("/")[1] for method in METHODS.values()})
    await add_common_services(server, *names, files=service_descriptors())
    return pages


class Pages:
    """Answers the HTTP requests that are not gRPC: the JSON gateway, the version, the metrics and the probes."""

    def __init__(self, services: Services, metrics: Metrics) -> None:
        self._services = services
        self.metrics = metrics

    async def respond(self, request: Request) -> Response:
        """Answer a request on the client port."""
        path, _, _query = request.target.partition("?")
        if path in ROUTES and self._services.node.config.serves_json:
            return await self._call(path, request)
        if path.startswith("/v2/"):
            return Response(404, b"the etcd v2 API is not supported: use a client of the v3 API\n")
        return await self.respond_to_monitors(request)

    async def respond_to_monitors(self, request: Request) -> Response:
        """Serve the pages that expose no user data. A metrics port serves only these."""
        path, _, query = request.target.partition("?")
        if path not in ("/version", "/metrics", *PROBES):
            return Response.of_status(404)
        if request.method not in ("GET", "HEAD"):
            return Response.of_status(405)
        if path == "/version":
            return json_response(VERSIONS)
        if path == "/metrics":
            return Response(200, generate_latest(self.metrics), "text/plain; version=0.0.4; charset=utf-8")
        return await self.probe(path, query)

    async def probe(self, path: str, query: str) -> Response:
        """Answer one of PROBES."""
        options = parse_qs(query, keep_blank_values=True)
        excluded = options.get("exclude", [])
        if path == "/health":
            reason = await self._health_problem(excluded, alone=options.get("serializable") == ["true"])
            return json_response({"health": "false" if reason else "true", "reason": reason}, 503 if reason else 200)

        # A path such as /readyz/non_learner runs one check, and /livez or /readyz runs all checks below it.
        checks = [probe for probe in PROBES if probe.count("/") == 2 and path in (probe, dirname(probe))]
        reasons = {name: await self._check(name) for name in map(basename, checks) if name not in excluded}
        lines = [f"[-]{name} failed: {why}\n" if why else f"[+]{name} ok\n" for name, why in reasons.items()]
        if any(reasons.values()):
            return Response(503, "".join(lines).encode())
        return Response(200, "".join([*lines, "ok\n"]).encode() if "verbose" in options else b"ok\n")

    async def _check(self, name: str) -> str:
        """Return why a check fails, or ""."""
        if name == "data_corruption":
            return await self._health_problem(["NOSPACE"], alone=True)
        if name == "linearizable_read":
            return await self._health_problem(["NOSPACE", "CORRUPT"], alone=False)
        if name == "non_learner":
            return self._services.membership.why_no_vote()
        self._services.node.directory.keyspace.head(b"health")  # A failed read results in status 500.
        return ""

    async def _call(self, path: str, request: Request) -> Response:
        """Serve a route of the JSON gateway, unless the HTTP request is of a kind that it refuses."""
        if "upgrade" in request.headers and request.method == "GET":
            return Response(501, b"WebSocket is not supported: POST the request\n")
        if request.method != "POST":
            return Response.of_status(405)
        if "origin" in request.headers:  # Otherwise any web page could write to a store on loopback.
            return Response(403, b"requests of web pages are not served\n")

        # As in grpc-gateway, the headers become the call's metadata, without their optional prefix.
        metadata = tuple((name.removeprefix("grpc-metadata-"), value) for name, value in request.headers.items())
        caller = replace(identify(metadata, request.certificate), peer=request.peer)
        return await answer(self._services, ROUTES[path], request.body, caller)

    async def _health_problem(self, excluded: list[str], *, alone: bool) -> str:
        """Return why the member is unhealthy, in etcd's wording, or "". With `alone`, no quorum is required.

        `excluded` names the alarms that do not count."""
        node = self._services.node
        for _, kind in node.machine.roster.alarms:
            if pb.AlarmType.Name(kind) not in excluded:
                return f"ALARM {pb.AlarmType.Name(kind)}"
        if alone:
            return ""
        if not node.leader_id:
            return "RAFT NO LEADER"
        try:
            await node.barrier()  # a linearizable read, which needs a quorum
        except RpcError as error:
            return f"RANGE ERROR:{error.details()}"
        return ""

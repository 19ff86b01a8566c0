"""The dashboard's HTTP routes, and the access checks that apply to all of them.

The page's static files are public, because they reveal nothing about a cluster. Every other route needs a token in the
`Authorization` header. There are no cookies and no CORS, so a browser never sends the token on behalf of another site.
The Host header must name this server, which defeats DNS rebinding. GET requests change nothing.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from functools import partial
from importlib.resources import files
from typing import Annotated

import msgspec
from starlette.applications import Starlette
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route

from nokv.api.hints import Hint
from nokv.dashboard.drills import DrillRunner
from nokv.dashboard.model import Cursor, Model
from nokv.dashboard.tokens import Token, find_token
from nokv.errors import NoKVError, NotFound, PreconditionFailed, Unavailable, UsageError
from nokv.local.drills import HOLD_S, Drill
from nokv.rpc.roles import Role, Rule

ROUTES: dict[tuple[str, str], tuple[str, Rule]] = {
    ("GET", "/api/state"): ("state", Rule(Role.READER)),
    ("GET", "/api/stream"): ("stream", Rule(Role.READER)),
    ("GET", "/api/moment"): ("moment", Rule(Role.READER)),
    ("GET", "/api/key"): ("key", Rule(Role.READER)),
    ("POST", "/api/drill/plan"): ("plan_drill", Rule(Role.ADMIN)),
    ("POST", "/api/drill/start"): ("start_drill", Rule(Role.ADMIN, logged=True)),
    ("POST", "/api/drill/end"): ("end_drill", Rule(Role.ADMIN, logged=True)),
}
"""The routes other than the static files: the name of the method that serves each, and the role that it needs."""
HEADERS = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",
    "Cache-Control": "no-store",
}
MEDIA_TYPES = {"html": "text/html", "css": "text/css", "js": "text/javascript", "svg": "image/svg+xml"}
STATUS_CODES = ((NotFound, 404), (UsageError, 400), (Unavailable, 503), (NoKVError, 409))
BODY_BYTES_MAX = 1024
audit = logging.getLogger("nokv.audit")

_Word = Annotated[str, msgspec.Meta(pattern=r"\A[a-z0-9-]{1,64}\Z")]


class _DrillRequest(msgspec.Struct, forbid_unknown_fields=True):
    fault: _Word
    process: _Word
    hold_s: float = HOLD_S


class DashboardService:
    """Serves the routes. `hosts` lists the accepted Host names. Drills are disabled if `drills` is None.

    `find_key` returns the raw key that a user's text stands for, and that key as the page writes it.
    """

    def __init__(
        self,
        model: Model,
        tokens: list[Token],
        hosts: Collection[str],
        drills: DrillRunner | None,
        find_key: Callable[[str], Awaitable[tuple[bytes, str]]],
    ) -> None:
        self._model = model
        self._find_key = find_key
        self._tokens = tokens
        self._hosts = {host.lower() for host in hosts}
        self._drills = drills
        self._updated = asyncio.Event()
        self._closed = False

    def app(self) -> Starlette:
        handlers = {key: partial(self._call, name, rule) for key, (name, rule) in ROUTES.items()}
        for file in (files("nokv.dashboard") / "static").iterdir():
            if media_type := MEDIA_TYPES.get(file.name.rpartition(".")[2]):
                path = "/" + file.name.removesuffix("index.html")
                handlers["GET", path] = partial(_file, file.read_bytes(), media_type)
        routes = [Route(path, partial(self._guard, one), methods=[method]) for (method, path), one in handlers.items()]
        app = Starlette(routes=routes)
        app.router.redirect_slashes = False
        return app

    def publish(self) -> None:
        """Wake every stream, so that it sends a frame with the model's latest data."""
        self._updated.set()
        self._updated.clear()

    def close(self) -> None:
        """End all streams."""
        self._closed = True
        self._updated.set()

    # -- access checks ------------------------------------------------------------------------------------------------
    async def _guard(self, handler: Callable[[Request], Awaitable[Response]], request: Request) -> Response:
        host = request.headers.get("host", "").lower()
        origin = request.headers.get("origin")
        name, _, port = host.rpartition(":")
        without_port = name if port.isdigit() else host
        if without_port.strip("[]") not in self._hosts:
            response = _refusal(400, "the dashboard does not answer to this host name", "see --allow-host")
        elif origin not in (None, f"http://{host}", f"https://{host}"):
            response = _refusal(403, "the dashboard does not answer other sites")
        else:
            response = await handler(request)
        response.headers.update(HEADERS)
        return response

    async def _call(self, name: str, rule: Rule, request: Request) -> Response:
        scheme, _, secret = request.headers.get("authorization", "").partition(" ")
        token = find_token(self._tokens, secret) if scheme.lower() == "bearer" else None
        if token is None:
            response = _refusal(401, "this needs a valid token", "open the address that `nokv dashboard` printed")
            response.headers["WWW-Authenticate"] = "Bearer"
            return response
        request.state.act = name.replace("_", " ")  # for the audit log; `_plan` adds the details of a drill
        outcome = "done"
        if not token.role.includes(rule.role):
            outcome = f"this needs the role {rule.role}"
            response = _refusal(403, outcome)
        else:
            try:
                response = await getattr(self, name)(request, token)
            except NoKVError as error:
                outcome = str(error)
                code = next(code for kind, code in STATUS_CODES if isinstance(error, kind))
                response = _refusal(code, outcome, error.hint)
        if rule.logged:
            peer = request.client.host if request.client else "an unknown address"
            audit.info("%s, asked by %s (%s) at %s: %s", request.state.act, token.name, token.role, peer, outcome)
        return response

    # -- the routes ---------------------------------------------------------------------------------------------------
    async def state(self, _request: Request, _token: Token) -> Response:
        return _json(self._model.frame(Cursor()))

    async def stream(self, _request: Request, token: Token) -> Response:
        """Stream JSON Lines: first the caller's identity, then one frame after each update of the model."""
        drills = "off"
        if self._drills is not None:
            drills = "allowed" if token.role.includes(Role.ADMIN) else "forbidden"

        async def lines() -> AsyncIterator[bytes]:
            session = {"name": token.name, "role": token.role, "drills": drills, "started_ms": self._model.began_ms}
            yield _encode({"session": session}) + b"\n"
            cursor = Cursor()
            while not self._closed:
                yield _encode(self._model.frame(cursor)) + b"\n"
                await self._updated.wait()

        return StreamingResponse(lines(), media_type="application/x-ndjson", headers={"X-Accel-Buffering": "no"})

    async def moment(self, request: Request, _token: Token) -> Response:
        number = request.query_params.get("event", "")
        if not number.isdecimal() or len(number) > 18:
            raise UsageError("`event` must be the id of an event")
        return _json(self._model.snapshot_at(int(number)))

    async def key(self, request: Request, _token: Token) -> Response:
        raw, text = await self._find_key(request.query_params.get("text", ""))
        return _json({"hex": raw.hex(), "text": text})

    async def plan_drill(self, request: Request, token: Token) -> Response:
        return _json((await self._plan(request, token)).report())

    async def start_drill(self, request: Request, token: Token) -> Response:
        drill = await self._plan(request, token)
        self._runner().start(drill)
        return _json(drill.report())

    async def end_drill(self, _request: Request, _token: Token) -> Response:
        self._runner().end()
        return _json({})

    async def _plan(self, request: Request, token: Token) -> Drill:
        runner = self._runner()
        body = b""
        try:
            async for piece in request.stream():
                body += piece
                if len(body) > BODY_BYTES_MAX:
                    raise UsageError(f"a request has at most {BODY_BYTES_MAX:,} bytes")
            wanted = msgspec.json.decode(body, type=_DrillRequest)
        except msgspec.DecodeError, UnicodeDecodeError, ClientDisconnect:
            raise UsageError(
                "the request does not describe a drill", hint='{"fault": "kill", "process": "store-1", "hold_s": 8}'
            ) from None
        request.state.act += f" {wanted.fault} {wanted.process}"
        return await runner.plan(wanted.fault, wanted.process, wanted.hold_s, token.name)

    def _runner(self) -> DrillRunner:
        if self._drills is None or self._closed:
            raise PreconditionFailed("drills are off", hint="nokv dashboard --db DIR --drills")
        return self._drills


async def _file(content: bytes, media_type: str, _request: Request) -> Response:
    return Response(content, media_type=media_type)


def _encode(value: object) -> bytes:
    return msgspec.json.encode(value, enc_hook=_text_of_hint)


def _text_of_hint(value: object) -> str:
    """Return a hint as a plain string, because msgspec encodes no subclass of str."""
    if not isinstance(value, Hint):
        raise NotImplementedError(f"{type(value).__name__} has no JSON form")
    return str(value)


def _json(value: object, status_code: int = 200) -> Response:
    return Response(_encode(value), status_code, media_type="application/json")


def _refusal(status_code: int, error: str, hint: str = "") -> Response:
    return _json({"error": error, "hint": hint}, status_code)

"""The access checks of the dashboard's routes."""

import contextlib
import http.client
import json
import logging
import random
import re
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

import pytest

from nokv.cluster.keyspace import family_prefix
from nokv.dashboard.service import ROUTES
from nokv.dashboard.tokens import load_tokens, parse_tokens
from nokv.errors import UsageError
from nokv.local.cluster import LocalCluster
from nokv.rpc.roles import Role
from tests.e2e.helpers.commands import ROOT, call
from tests.unit.dashboard.scenes import TOKENS, healthy, lose, serving

DOCUMENTED = re.findall(
    r"^\| `(\w+) (/\S+)` \| (\w+) \|", (ROOT / "docs/internals/server_design.md").read_text(), re.MULTILINE
)
DRILL = b'{"fault": "kill", "process": "store-1", "hold_s": 1}'


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Yield the URL of a dashboard with drills enabled, for a cluster that is not running."""
    with serving(cluster=LocalCluster.create(tmp_path_factory.mktemp("c")), drills=True) as server:
        yield server.url


def ask(
    url: str, method: str, path: str, role: Role | None = Role.ADMIN, body: bytes = DRILL, **headers: str
) -> tuple[int, str]:
    """Return the status and the first line of the response."""
    if role is not None:
        headers["Authorization"] = f"Bearer {TOKENS[role].secret}"
    with contextlib.closing(http.client.HTTPConnection(url.removeprefix("http://"), timeout=60)) as connection:
        connection.request(method, path, body if method == "POST" else None, headers)
        answer = connection.getresponse()
        assert not [name for name in answer.headers if name.lower().startswith(("access-control", "set-cookie"))]
        return answer.status, answer.readline().decode()


def test_every_route_is_documented() -> None:
    assert {(method, path) for method, path, _ in DOCUMENTED} == ROUTES.keys()


@pytest.mark.sample(1)
@pytest.mark.parametrize(("method", "path", "lowest"), DOCUMENTED)
def test_a_route_needs_its_role_its_host_and_its_origin(url: str, method: str, path: str, lowest: str) -> None:
    served = {role for role in Role if ask(url, method, path, role)[0] not in (401, 403)}
    assert served == {"reader": set(Role), "admin": {Role.ADMIN, Role.NODE}}[lowest]
    secret = TOKENS[Role.ADMIN].secret
    for wrong in ("", "Bearer", f"Bearer {secret[:-1]}", f"Basic {secret}", "Bearer é"):
        assert ask(url, method, f"{path}?token={secret}", None, Authorization=wrong)[0] == 401
    for origin in ("null", "http://other.example", "http://127.0.0.1:1"):
        assert ask(url, method, path, Origin=origin)[0] == 403
    for host in ("other.example", "localhost.other.example:80", ""):
        assert "host name" in ask(url, method, path, Host=host)[1]
    assert ask(url, "OPTIONS", path)[0] == ask(url, "GET" if method == "POST" else "POST", path)[0] == 405


def test_only_the_files_of_the_page_are_public(url: str) -> None:
    statuses = [ask(url, "GET", path, None)[0] for path in ("/", "/main.js", "/tokens.py", "/../tokens.py")]
    assert statuses == [200, 200, 404, 404]


@pytest.mark.parametrize("path", ["/api/state", "/api/stream"])
def test_the_state_of_a_cluster_with_problems_has_its_commands(path: str) -> None:
    facts = healthy(1)
    lose(facts, 1)
    with (
        serving(facts) as server,
        contextlib.closing(http.client.HTTPConnection(server.url.removeprefix("http://"))) as connection,
    ):
        connection.request("GET", path, headers={"Authorization": f"Bearer {TOKENS[Role.READER].secret}"})
        answer = connection.getresponse()
        assert answer.status == 200
        assert any(b'"next":["nokv ' in answer.readline() for _ in range(2))


@pytest.mark.parametrize(
    ("text", "key"),
    [
        ("user:3000", b"user:3000"),
        ("hex:ff00", b"\xff\0"),
        ("int(7)", b"\x80\0\0\0\0\0\0\x07"),
        ("orders: a", family_prefix(16) + b"a"),
        ("no family: a", b"no family: a"),
    ],
)
def test_the_search_reads_a_key_as_the_commands_do(text: str, key: bytes) -> None:
    async def family_names() -> dict[int, str]:
        return {16: "orders"}

    with serving(healthy(1)) as server:
        server.watcher.family_names = family_names
        status, body = ask(server.url, "GET", f"/api/key?text={quote(text)}")
        assert (status, json.loads(body)["hex"]) == (200, key.hex())
        assert text in json.loads(body)["text"] or text.startswith("hex:")


def test_drills_are_off_unless_asked_for() -> None:
    with serving(healthy(1)) as server:
        assert "drills are off" in ask(server.url, "POST", "/api/drill/start")[1]


def test_refused_drills_are_logged_with_who_asked(url: str, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.INFO, "nokv.audit"):
        for role in (Role.WRITER, Role.ADMIN):
            ask(url, "POST", "/api/drill/start", role)
    assert caplog.messages == [
        "start drill, asked by the-writer (writer) at 127.0.0.1: this needs the role admin",
        "start drill kill store-1, asked by the-admin (admin) at 127.0.0.1: store-1 does not run",
    ]


def damaged(data: bytes, count: int) -> Iterator[bytes]:
    rng = random.Random(17)
    for _ in range(count):
        at = rng.randrange(len(data))
        yield data[:at] + rng.randbytes(rng.randrange(3)) + data[at + rng.randrange(3) :]


@pytest.mark.long(ci=True)
def test_damaged_requests_are_refused(url: str) -> None:
    for body in (b"", b"[" * 1000, DRILL.replace(b"1}", b"1e999}"), DRILL.replace(b"1}", b"-1}"), DRILL + b" " * 2000):
        assert ask(url, "POST", "/api/drill/start", body=body)[0] == 400, body
    for body in damaged(DRILL, 100):
        assert ask(url, "POST", "/api/drill/start", body=body)[0] in (400, 404, 409), body
    for number in ("", "-1", "%C2%B2", "9" * 5000):
        assert ask(url, "GET", f"/api/moment?event={number}")[0] == 400


def test_a_file_of_tokens_is_private_and_lasts(tmp_path: Path) -> None:
    path = tmp_path / "tokens"
    assert load_tokens(path) == load_tokens(path) != load_tokens(tmp_path / "others")
    path.chmod(0o644)
    with pytest.raises(UsageError, match="other users"):
        load_tokens(path)


def test_a_damaged_file_of_tokens_gives_no_secret_away() -> None:
    line = b"ada admin " + b"s" * 24 + b"\r\n"
    for data in (b"", b"ada admin short", line * 2, line.replace(b"admin", b"root"), line + b"#" * 70_000):
        with pytest.raises(UsageError):
            parse_tokens(data, "tokens")
    for data in damaged(line, 500):
        try:
            assert len(parse_tokens(data, "tokens")[0].secret) >= 20
        except UsageError as error:
            assert "ssss" not in str(error)


@pytest.mark.parametrize(
    ("options", "said"),
    [
        (["--addr", "0.0.0.0:0"], "in plain text"),
        (["--addr", "0.0.0.0:0", "--insecure-listen", "--drills"], "loopback only"),
    ],
)
def test_it_stays_on_loopback(tmp_path: Path, options: list[str], said: str) -> None:
    done = call("dashboard", "--dir", LocalCluster.create(tmp_path).directory, *options)
    assert done.returncode == 2 and said in done.stderr

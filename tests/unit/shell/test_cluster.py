"""Tests of the shell against a fake coordinator and store behind real gRPC, with and without a terminal."""

import json
import os
import re
import stat
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
import pytest
from prompt_toolkit.history import InMemoryHistory
from prompt_toolkit.input import create_pipe_input
from prompt_toolkit.output import DummyOutput

from nokv._ext.cluster.command import PackedPairs, pack_done, pack_results, unpack_reads, unpack_writes
from nokv.cli.main import run as nokv_run
from nokv.pb import (
    admin_pb2,
    admin_pb2_grpc,
    coordinator_pb2,
    coordinator_pb2_grpc,
    diagnostics_pb2,
    kv_pb2,
    kv_pb2_grpc,
    meta_pb2,
    root_pb2,
    root_pb2_grpc,
)
from nokv_shell.opening import open_target
from nokv_shell.script import run_lines
from nokv_shell.session import Session
from nokv_shell.terminal import history_path, make_prompt
from tests.support.terminal import Terminal

ROOT = Path(__file__).resolve().parents[3]


class FakePlanes(
    coordinator_pb2_grpc.CoordinatorServicer,
    kv_pb2_grpc.KvServicer,
    admin_pb2_grpc.AdminServicer,
    root_pb2_grpc.RootServicer,
):
    """All services of a one-store cluster on one port, backed by a dict."""

    def __init__(self) -> None:
        self.data: dict[bytes, bytes] = {}
        self.address = ""

    def _route(self) -> coordinator_pb2.Route:
        peer = meta_pb2.Peer(peer_id=11, store_id=1)
        region = meta_pb2.Region(
            region_id=1, epoch=meta_pb2.RegionEpoch(conf_version=1, version=1), peers=[peer], state=1
        )
        store = meta_pb2.Store(store_id=1, address=self.address)
        return coordinator_pb2.Route(region=region, leader=peer, stores=[store])

    def GetRegionByKey(self, request: Any, context: Any) -> coordinator_pb2.RouteResponse:
        return coordinator_pb2.RouteResponse(route=self._route())

    def ScanRegions(self, request: Any, context: Any) -> coordinator_pb2.ScanRegionsResponse:
        return coordinator_pb2.ScanRegionsResponse(routes=[self._route()])

    def ListStores(self, request: Any, context: Any) -> coordinator_pb2.ListStoresResponse:
        view = coordinator_pb2.StoreView(store=self._route().stores[0], liveness="up")
        return coordinator_pb2.ListStoresResponse(stores=[view])

    def GetTimestamp(self, request: Any, context: Any) -> coordinator_pb2.TsoResponse:
        return coordinator_pb2.TsoResponse(first=1, count=1)

    def Status(self, request: Any, context: Any) -> Any:  # of the coordinator; the meta-root's has the same name
        return coordinator_pb2.CoordinatorStatusResponse(coordinator_id="c1", lease_holder=True, region_count=1)

    def Stats(self, request: Any, context: Any) -> diagnostics_pb2.StatsResponse:
        return diagnostics_pb2.StatsResponse(json="{}")

    def Read(self, request: Any, context: Any) -> root_pb2.RootReadResponse:
        token = meta_pb2.RootToken(term=1, index=7, revision=max(1, request.from_revision))
        event = root_pb2.RootEvent(kind=root_pb2.ROOT_EVENT_STORE_JOINED, token=token)
        return root_pb2.RootReadResponse(events=[event])

    def ExecutionStatus(self, request: Any, context: Any) -> admin_pb2.ExecutionStatusResponse:
        restart = admin_pb2.RestartPosture(state="ready", region_count=1, raft_group_count=1)
        return admin_pb2.ExecutionStatusResponse(
            store_id=1, mode="cluster", restart=restart, regions=[self._route().region], leader_region_ids=[1]
        )

    def RegionStatus(self, request: Any, context: Any) -> admin_pb2.RegionStatusResponse:
        return admin_pb2.RegionStatusResponse(
            hosted=True, region=self._route().region, local_peer_id=11, leader_peer_id=11, leader_store_id=1
        )

    def Batch(self, requests: Any, context: Any) -> Iterator[kv_pb2.KvBatchResponse]:
        for request in requests:
            replies = [kv_pb2.RegionReply(request_id=g.request_id, results=self._do(g)) for g in request.groups]
            yield kv_pb2.KvBatchResponse(replies=replies)

    def _do(self, group: kv_pb2.RegionCommands) -> bytes:
        if group.write:
            writes = unpack_writes(group.commands)
            for key, value in writes:
                if value is None:
                    self.data.pop(key, None)
                else:
                    self.data[key] = value
            return pack_done(len(writes))
        results: list[Any] = []
        for command in unpack_reads(group.commands, b"", b"")[0]:
            if isinstance(command, bytes):
                results.append(self.data.get(command))
            else:
                start, end, limit, flags = command
                keys = sorted((k for k in self.data if start <= k and (not end or k < end)), reverse=bool(flags & 1))
                shown = keys[: limit or None]
                pairs = PackedPairs([(k, self.data[k]) for k in shown], keys_only=bool(flags & 2))
                results.append((pairs, len(shown) < len(keys)))
        return pack_results(results)


@pytest.fixture
def planes() -> Iterator[FakePlanes]:
    fake = FakePlanes()
    server = grpc.server(ThreadPoolExecutor(8))
    coordinator_pb2_grpc.add_CoordinatorServicer_to_server(fake, server)
    kv_pb2_grpc.add_KvServicer_to_server(fake, server)
    admin_pb2_grpc.add_AdminServicer_to_server(fake, server)
    root_pb2_grpc.add_RootServicer_to_server(fake, server)
    fake.address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    server.start()
    yield fake
    server.stop(None).wait()


def run(planes: FakePlanes, *lines: str, write: bool = True, output: str = "table") -> tuple[int, str]:
    target = open_target(f"nokv://{planes.address}")
    shown: list[str] = []
    session = Session(target, shown.append, output=output)
    session.writable = write
    try:
        return run_lines(session, lines), "".join(shown)
    finally:
        target.close()


def test_data_commands(planes: FakePlanes) -> None:
    code, shown = run(planes, "put user:1 Ada", 'put "a b" hex:1b5b41', "get user:1", "count", "del user:1", "scan")
    assert (code, planes.data) == (0, {b"a b": b"\x1b[A"})
    assert "Ada" in shown
    assert "\x1b" not in shown


@pytest.mark.long(ci=True)
def test_cluster_commands_answer_as_nokv_does(planes: FakePlanes, capsys: pytest.CaptureFixture[str]) -> None:
    verbs = {
        "status": ["status", "--coordinator", planes.address],
        "cluster status": ["cluster", "status", "--coordinator", planes.address],
        "regions": ["regions", "--coordinator", planes.address],
        "stores": ["stores", "--coordinator", planes.address],
        "lease": ["coordinator", "status", "--db", planes.address],
        "execution": ["execution", "--coordinator", planes.address],
        f"execution {planes.address}": ["execution", "--addr", planes.address],
        f"root-log {planes.address} --from 3 --limit 1": [
            "root",
            "log",
            "--addr",
            planes.address,
            "--from",
            "3",
            "--limit",
            "1",
        ],
    }
    for output in ("table", "jsonl"):
        for line, command in verbs.items():
            assert nokv_run([*command, "--output", output]) == 0
            assert run(planes, line, output=output) == (0, capsys.readouterr().out), line
    code, shown = run(planes, "stats", "regions", output="json")
    assert code == 0
    stats, regions = map(json.loads, shown.splitlines())
    assert stats["source"] == "coordinator"
    assert regions["regions"][0]["peers"][0]["peer_id"] == 11


def test_output_json_prints_one_line_for_each_command(planes: FakePlanes) -> None:
    planes.data.update({b"a": b"1", b"b": b"2"})
    lines = ["get a", "scan --limit 1", "status", "stats", "regions", "stores", "execution"]
    code, shown = run(planes, *lines, f"root-log {planes.address} --limit 1", output="json")
    get, scan, status, stats, regions, stores, execution, log = documents = list(map(json.loads, shown.splitlines()))
    assert code == 0 and [one["kind"] for one in documents] == [*(line.split()[0] for line in lines), "root-log"]
    assert scan["rows"] == [{"key": get["key"], "value": get["value"]}] and scan["more"]
    assert (status["coordinator_id"], status["lease_holder"], status["regions"]) == ("c1", True, 1)
    assert (status["target"], status["mode"]) == (f"nokv://{planes.address}", "cluster")
    assert stats["stats"]["coordinator"].keys() == {"id_next", "tso_last", "reads_served"}
    assert regions["regions"][0]["id"] == 1 and stores["stores"][0]["state"] == "up"
    assert execution["stores"][0]["leader_region_ids"] == [1] and log["rows"][0]["kind"] == "store-joined"


def test_a_region_has_one_form(planes: FakePlanes, capsys: pytest.CaptureFixture[str]) -> None:
    answers = []
    for command in (
        ["regions", "--coordinator", planes.address],
        ["cluster", "status", "--coordinator", planes.address],
        ["execution", "--addr", planes.address],
    ):
        assert nokv_run([*command, "--json"]) == 0
        answers.append(json.loads(capsys.readouterr().out)["regions"][0])
    listed, status, hosted = answers
    assert listed["leader"] == {"peer_id": 11, "store_id": 1} == hosted["leader"] and status["leader"] == "store-1"
    for one in answers:
        del one["leader"]  # the first release named it in two ways, and scripts read both
    assert listed == status
    peer, hosted["peers"] = hosted["peers"][0], listed["peers"]  # only the leader knows each peer's progress
    assert hosted.items() <= listed.items() and peer.items() <= listed["peers"][0].items()


def test_nothing_answers(capsys: pytest.CaptureFixture[str]) -> None:
    target = open_target("nokv://127.0.0.1:1")
    session = Session(target, lambda text: None)
    try:
        assert run_lines(session, ["regions"]) == 5
    finally:
        target.close()
    error = capsys.readouterr().err
    assert error.startswith("error: no coordinator answers at 127.0.0.1:1")
    assert "hint: " in error


def test_bad_addresses_are_usage_errors() -> None:
    from nokv.errors import UsageError

    for text in ("nokv://", "nokv://localhost", "nokv://h:0"):
        with pytest.raises(UsageError):
            open_target(text)


# -- the prompt -------------------------------------------------------------------------------------------------------
def test_the_prompt_reads_lines_and_waits_for_a_closing_quote(planes: FakePlanes) -> None:
    target = open_target(f"nokv://{planes.address}")
    session = Session(target, lambda text: None)
    try:
        with create_pipe_input() as keys:
            prompt = make_prompt(session, input=keys, output=DummyOutput(), history=InMemoryHistory())
            keys.send_text("get user:1\r")
            assert prompt.prompt("> ") == "get user:1"
            keys.send_text('put k "one\rtwo"\r')
            assert prompt.prompt("> ") == 'put k "one\ntwo"'
    finally:
        target.close()


def test_history_is_the_users_alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv("HOME", str(tmp_path))
    path = history_path("nokv://h:1")
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert history_path("nokv://h:1") == path != history_path("nokv://h:2")


def environment(tmp_path: Path) -> dict[str, str]:
    kept = {name: value for name, value in os.environ.items() if name not in ("NO_COLOR", "COLUMNS", "LINES")}
    state = {"XDG_STATE_HOME": str(tmp_path), "HOME": str(tmp_path)}
    return {**kept, **state, "PYTHONPATH": f"{ROOT}:{ROOT / 'shell'}", "TERM": "xterm"}


@pytest.mark.long(ci=True)
def test_on_a_terminal(planes: FakePlanes, tmp_path: Path) -> None:
    planes.data[b"user:1"] = b"\x1b]0;pwned\x07"
    planes.data[b"user:2"] = b'{"price":1.50,"tags":[]}'
    planes.data.update({b"row:%03d" % n: b"v" * 100 for n in range(100)})
    with Terminal(tmp_path, "nokv_shell.main", f"nokv://{planes.address}", columns=60, PAGER="sed -n '$='") as terminal:
        assert "\\x1b]0;pwned\\x07" in terminal.run("get user:1")
        assert '{\n  "price": 1.50,\n  "tags": []\n}' in terminal.run("get user:2")
        assert terminal.run("scan row:").endswith("\n101"), "the pager got every row, and the line below them"
        assert terminal.run("scan row: --limit 1").split("\n")[1] == f"row:000  {'v' * 50}…"
        colours = set()
        for theme in ("dark", "light", "mono"):
            terminal.run(f"\\set theme {theme}")
            assert "error: this session does not write" in terminal.run("put k v")
            colours.add(terminal.screen.buffer[1][0].fg)
        assert len(colours) == 3 and "default" in colours
        for line in ("\\writemode on", "put k v", " put secret 1"):
            terminal.run(line)
        assert "error" not in terminal.run("nonsense\x03")  # Ctrl-C drops the line
        terminal.press("quit\r")
        assert terminal.exit_code() == 0 and planes.data[b"k"] == b"v"
    history = next(tmp_path.rglob("*.history")).read_text()
    assert "put k v" in history and "secret" not in history


@pytest.mark.long(ci=True)
def test_off_a_terminal_there_is_no_prompt_and_no_colour(planes: FakePlanes, tmp_path: Path) -> None:
    import subprocess

    planes.data[b"k"] = b"v"
    done = subprocess.run(
        [sys.executable, "-m", "nokv_shell.main", f"nokv://{planes.address}", "--output", "json"],
        input="get k\n# a comment\n\nget missing\nget k\n",
        capture_output=True,
        text=True,
        env=environment(tmp_path),
        timeout=60,
        check=False,
    )
    assert done.returncode == 3
    assert json.loads(done.stdout)["value"]["text"] == "v"
    assert re.fullmatch(r"error: no key missing\n", done.stderr)

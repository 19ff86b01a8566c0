"""Tests of server startup: options from files and variables, addresses, directories, mounted certificates, metrics."""

import asyncio
import datetime
import os
import ssl
from pathlib import Path
from types import ModuleType
from urllib.parse import urlsplit

import click
import pytest
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
    load_pem_private_key,
)

from nokv.cli.commands.servers import dashboard as dashboard_command
from nokv.cli.commands.servers import data_service, planes
from nokv.cli.commands.servers import redis as redis_command
from nokv.cli.commands.servers.dashboard import dashboard
from nokv.cli.commands.servers.redis import redis
from nokv.dashboard.server import DashboardConfig, DashboardServer
from nokv.errors import UsageError
from nokv.rpc.certificates import init_ca, issue
from nokv.rpc.tls import Tls
from nokv.server.addresses import advertised_address
from nokv.server.catalog import pages
from nokv.server.config import configurable
from nokv.server.daemon import _watch_certificate
from nokv.server.directory import private_directory
from nokv.server.options import DaemonOptions
from nokv.server.vitals import vitals
from tests.support.umask import umask_of

ROOT = Path(__file__).resolve().parents[3]


@configurable("serve")
@click.command()
@click.option("--max-connections", "count", type=click.IntRange(1), default=1)
@click.option("--coordinator-addr", "addresses", multiple=True)
@click.option("--workdir", type=click.Path())
@click.option("--insecure-listen", is_flag=True)
def serve(**options: object) -> dict[str, object]:
    return options


def options_of(tmp_path: Path, text: str, *words: str) -> dict[str, object]:
    (tmp_path / "nokv.toml").write_text(text)
    return serve.main(["--config-file", str(tmp_path / "nokv.toml"), *words], standalone_mode=False)


def test_a_flag_beats_a_variable_and_a_variable_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    text = 'max-connections = 2\ninsecure-listen = true\n[serve]\nworkdir = "d"\ncoordinator-addr = ["a:1", "b:2"]\n'
    expected = {"count": 2, "addresses": ("a:1", "b:2"), "workdir": str(tmp_path / "d"), "insecure_listen": True}
    assert options_of(tmp_path, text) == expected
    monkeypatch.setenv("NOKV_SERVE_MAX_CONNECTIONS", "3")
    assert options_of(tmp_path, text)["count"] == 3
    assert options_of(tmp_path, text, "--max-connections", "4")["count"] == 4


@pytest.mark.parametrize(
    "text",
    ["[serve]\nworkdirs = 'd'", "workdir = 'd'", "[store]", "max-connections = 0", "insecure-listen = 'no'", "{}"],
)
def test_a_wrong_file_is_named(tmp_path: Path, text: str) -> None:
    with pytest.raises(UsageError, match=r"nokv\.toml"):
        options_of(tmp_path, text)


@pytest.mark.parametrize("target", ["127.0.0.1:2379", "a:1,b:2", "nokv://a:1", "data"])
def test_an_address_in_the_file_is_not_a_relative_path(tmp_path: Path, target: str) -> None:
    (tmp_path / "nokv.toml").write_text(f'[redis]\ndb = "{target}"\n')
    with redis.make_context("redis", ["--config-file", str(tmp_path / "nokv.toml")]) as context:
        assert context.params["db"] == (str(tmp_path / "data") if target == "data" else target)


@pytest.mark.parametrize("command", [planes.serve, planes.coordinator, planes.meta_root, redis, dashboard])
def test_every_server_takes_the_shared_certificate_files_and_log_level(command: click.Command) -> None:
    flags = {flag for option in command.params for flag in option.opts}
    assert flags >= {"--tls-dir", "--cert-file", "--key-file", "--ca-file", "--log-level"}


def test_a_wildcard_is_never_advertised() -> None:
    assert advertised_address("0.0.0.0:7", None, ["127.0.0.1:1"]) == "127.0.0.1:7"
    assert advertised_address("[::]:7", None, ["127.0.0.1:1"]) == "127.0.0.1:7"
    assert advertised_address("0.0.0.0:7", "db.test:8") == "db.test:8"
    with pytest.raises(UsageError, match="no other machine"):
        advertised_address("127.0.0.1:7", "[::]:7")


def test_only_a_new_directory_is_made_private(tmp_path: Path) -> None:
    for name in ("empty", "used"):
        (tmp_path / name).mkdir()
        (tmp_path / name).chmod(0o755)
    (tmp_path / "used/CURRENT").touch()
    for name, mode, readable in (("missing", 0o700, False), ("empty", 0o755, False), ("used", 0o755, True)):
        with umask_of(0o022):
            with private_directory(tmp_path / name):
                (tmp_path / name / "data").touch()
            assert os.umask(0o022) == 0o022
        assert (tmp_path / name).stat().st_mode & 0o777 == mode
        assert bool((tmp_path / name / "data").stat().st_mode & 0o007) == readable


def test_a_renewal_keeps_the_hosts_and_a_failed_reload_is_reported(tmp_path: Path) -> None:
    now = datetime.datetime.now(datetime.UTC).replace(microsecond=0)
    init_ca(tmp_path, days=20_000, now=now)
    issue(tmp_path, "one", ["127.0.0.1", "db.test"], now=now)
    certificate, key = tmp_path / "one/tls.crt", tmp_path / "one/tls.key"
    os.chmod(key, 0o440)
    assert Tls(tmp_path / "one").problems(now.timestamp()) == []
    tls = Tls.from_files(certificate, key, tmp_path / "ca.crt")
    assert tls.material().ca_expires_at_s == now.timestamp() + 20_000 * 86400
    assert issue(tmp_path, "one", days=3, renew=True, now=now).hosts == ["127.0.0.1", "db.test"]
    certificate_problem = f"the certificate {certificate} expires in 3 days"
    assert tls.problems(now.timestamp()) == [certificate_problem]
    key.write_text("half a key")
    assert [text.partition(":")[0] for text in tls.problems(now.timestamp())] == [
        certificate_problem,
        "the certificate was not reloaded",
    ]


def test_the_pages_of_metrics_are_current() -> None:
    for path, text in pages().items():
        assert (ROOT / path).read_text() == text, "run scripts/dev/gen_metrics.py"


@pytest.mark.parametrize(
    ("module", "name", "option", "label"),
    [
        (data_service, "grpc", "--cluster-tls-dir", "cluster"),
        (redis_command, "redis", "--cluster-tls-dir", "cluster"),
        (dashboard_command, "dashboard", "--https-dir", "https"),
    ],
)
def test_a_server_reports_the_expiry_of_each_of_its_certificates(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    module: ModuleType,
    name: str,
    option: str,
    label: str,
) -> None:
    async def run_daemon(_server: object, _ready: object, options: DaemonOptions, *_: object, **__: object) -> None:
        metrics = {metric.name: metric for metric in vitals(options)}
        samples = metrics["nokv_tls_certificate_expiry_timestamp_seconds"].samples
        ends.update((sample.labels["certificate"], sample.value) for sample in samples)
        for tls in options.identities:
            with pytest.raises(TimeoutError):  # It checks once, and then waits.
                await asyncio.wait_for(_watch_certificate(tls), 0.001)

    ends: dict[str, float] = {}
    now = datetime.datetime.now(datetime.UTC)
    init_ca(tmp_path, now=now)
    issued = issue(tmp_path, "one", ["127.0.0.1"], days=3, now=now)
    monkeypatch.setattr(module, "run_daemon", run_daemon)
    monkeypatch.setattr(module, "run_loop", asyncio.run)
    monkeypatch.setattr("nokv.server.logs.configure_logging", str)
    getattr(module, name).main(["--db", "127.0.0.1:1", option, str(issued.directory)], standalone_mode=False)
    assert ends[label] == Tls(issued.directory).material().expires_at_s
    assert caplog.text.count("expires in 3 days") == 1


def test_a_client_with_a_short_lived_certificate_is_quiet(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    now = datetime.datetime.now(datetime.UTC)
    init_ca(tmp_path, now=now)
    Tls(issue(tmp_path, "renewed-daily", days=1, now=now).directory).client_context()
    assert not caplog.messages


async def test_the_dashboard_serves_a_renewed_certificate(tmp_path: Path) -> None:
    now = datetime.datetime.now(datetime.UTC)
    init_ca(tmp_path, now=now)
    issue(tmp_path, "one", ["127.0.0.1"], now=now)
    tls = dashboard_command._browser_tls(tmp_path / "one")
    browser = ssl.create_default_context(cafile=tmp_path / "ca.crt")
    browser.set_alpn_protocols(["h2", "http/1.1"])
    server = DashboardServer(DashboardConfig(address="127.0.0.1:0", tokens=[], https=tls))
    await server.start()
    try:
        renewed = issue(tmp_path, "one", days=100, renew=True, now=now)
        reader, writer = await asyncio.open_connection("127.0.0.1", urlsplit(server.url).port, ssl=browser)
        secured = writer.get_extra_info("ssl_object")
        assert (
            ssl.cert_time_to_seconds(secured.getpeercert()["notAfter"])
            == Tls(renewed.directory).material().expires_at_s
        )
        assert secured.selected_alpn_protocol() == "http/1.1"
        writer.write(b"GET / HTTP/1.0\r\n\r\n")
        assert (await reader.readline()).startswith(b"HTTP/1.")
        writer.close()
    finally:
        await server.stop()


def test_the_dashboard_asks_once_for_the_password_of_its_key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    now = datetime.datetime.now(datetime.UTC)
    init_ca(tmp_path, now=now)
    path = Path(issue(tmp_path, "one", ["127.0.0.1"], now=now).directory, "tls.key")
    key, encryption = load_pem_private_key(path.read_bytes(), None), BestAvailableEncryption(b"right")
    path.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, encryption))
    answers = ["wrong", "right"]
    monkeypatch.setattr("getpass.getpass", lambda _prompt: answers.pop(0))
    with pytest.raises(UsageError, match="password"):
        dashboard_command._browser_tls(path.parent)
    tls = dashboard_command._browser_tls(path.parent)
    tls.material(reread=True)
    assert not tls.reload_error and "right" not in repr(tls.files)

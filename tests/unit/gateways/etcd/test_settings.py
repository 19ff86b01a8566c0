"""What `nokv etcd` makes of its flags, variables and file."""

import datetime
import importlib
import resource
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import jwt
import pytest

from nokv.errors import NotSupported, UsageError
from nokv.gateways.etcd.config import EtcdConfig
from nokv.gateways.etcd.server import EtcdServer
from nokv.rpc.certificates import init_ca, issue
from nokv.rpc.http2.web import Request
from nokv.rpc.tls import Tls
from nokv.server.descriptors import OWN_FILES, room_for_monitors
from nokv.server.options import DaemonOptions
from nokv.server.vitals import vitals

Parse = Callable[..., tuple[EtcdConfig, DaemonOptions, Tls | None]]
LISTEN = ("--listen-client-urls=http://127.0.0.1:0", "--listen-peer-urls=http://127.0.0.1:0")
NOW = datetime.datetime.now(datetime.UTC).replace(microsecond=0)


@pytest.fixture
def parse(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Parse:
    """Return a function that runs the command up to the start of its server, and returns what the server would get."""
    command = importlib.import_module("nokv.cli.commands.servers.etcd")
    started = []
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(command, "_serve", lambda *arguments: arguments)
    monkeypatch.setattr("nokv.server.daemon.run_loop", started.append)
    monkeypatch.setattr("nokv.server.logs.configure_logging", lambda _level: None)
    monkeypatch.setattr("nokv.server.options.room_for_connections", lambda wanted: wanted)

    def run(*words: str) -> tuple[EtcdConfig, DaemonOptions, Tls | None]:
        command.etcd.main(list(words), standalone_mode=False)
        return started.pop()

    return run


def certificate(folder: Path, prefix: str, days: int = 90) -> list[str]:
    """Issue a certificate from an authority of its own, and return the flags for the certificate, key and authority."""
    ca = folder / f"{prefix}ca"
    init_ca(ca, now=NOW)
    issue(ca, "one", ["127.0.0.1"], days=days, now=NOW)
    files = {"cert-file": "one/tls.crt", "key-file": "one/tls.key", "trusted-ca-file": "ca.crt"}
    return [f"--{prefix}{flag}={ca / name}" for flag, name in files.items()]


async def test_a_restart_without_the_initial_flags_keeps_the_peer_address(parse: Parse) -> None:
    for flags, expected in (
        (["--initial-cluster=default=http://127.0.0.1:7"], "127.0.0.1:7"),
        ([], "127.0.0.1:7"),
        (["--initial-advertise-peer-urls=http://127.0.0.1:9"], "127.0.0.1:9"),
        ([], "127.0.0.1:9"),
    ):
        server = EtcdServer(parse(*LISTEN, *flags)[0])
        await server.start()
        try:
            await server.node.until(lambda server=server: server.membership.published, 120)
            assert server.node.machine.roster.members[1].peer_address == expected
        finally:
            await server.stop()


def test_members_call_each_other_with_tls_without_the_initial_flags(parse: Parse, tmp_path: Path) -> None:
    assert parse("--listen-peer-urls=https://127.0.0.1:7", *certificate(tmp_path, "peer-"))[2] is not None


async def test_the_metrics_show_both_certificates(parse: Parse, tmp_path: Path) -> None:
    flags = [*certificate(tmp_path, ""), *certificate(tmp_path, "peer-", days=3)]
    config, options, _ = parse(*flags, LISTEN[0], "--listen-peer-urls=https://127.0.0.1:0")
    server = EtcdServer(config, vitals=partial(vitals, options))
    await server.start()
    try:
        (tmp_path / "peer-ca/one/tls.key").write_text("half a key")
        page = await server.pages.respond_to_monitors(Request("GET", "/metrics", {}, b"", {}))
    finally:
        await server.stop()
    found = dict(line.rsplit(" ", 1) for line in page.body.decode().splitlines() if not line.startswith("#"))
    for which, days in (("own", 90), ("peer", 3)):
        end_s = float(found[f'nokv_tls_certificate_expiry_timestamp_seconds{{certificate="{which}"}}'])
        assert end_s == NOW.timestamp() + days * 86400
    assert found["nokv_tls_reload_failed"] == found["etcd_server_has_leader"] == "1.0"


def test_our_own_options_come_from_a_flag_a_variable_or_the_file(
    parse: Parse, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    peers = "[1=127.0.0.1:1, 2=127.0.0.1:2, 3=127.0.0.1:3]"
    (tmp_path / "etcd.yml").write_text(f"workdir: d\nmax-connections: 2\nnode-id: 3\npeer: {peers}\njoin: true\n")
    config, options, _ = parse("--config-file=etcd.yml")
    assert (config.workdir, config.address, config.joins) == ("d", "127.0.0.1:3", True)
    assert options.limits.connections_max == 2
    monkeypatch.setenv("NOKV_ETCD_MAX_CONNECTIONS", "3")
    assert parse("--config-file=etcd.yml")[1].limits.connections_max == 3
    assert parse("--config-file=etcd.yml", "--max-connections=4")[1].limits.connections_max == 4


def test_separate_certificate_files_replace_the_directory(parse: Parse, tmp_path: Path) -> None:
    flags = ["--workdir=d", "--addr=127.0.0.1:7", *certificate(tmp_path, "")[:2]]
    _, options, peer_tls = parse(*flags, "--ca-file=ca/ca.crt")
    assert options.identities == [peer_tls] and peer_tls.files.client_certificates
    with pytest.raises(UsageError, match="need an authority"):
        parse(*flags)
    with pytest.raises(UsageError, match="excludes"):
        parse(*flags, "--ca-file=ca/ca.crt", "--tls-dir=ca/one")


def test_a_conflict_of_addresses_names_the_flag_and_not_a_variable(
    parse: Parse, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ETCD_LISTEN_CLIENT_URLS", "http://127.0.0.1:0")
    own = ("--workdir=d", "--addr=127.0.0.1:7")
    assert parse(*own)[0].address == "127.0.0.1:7"
    with pytest.raises(UsageError, match=r"^--listen-peer-urls excludes --addr"):
        parse(*own, "--listen-peer-urls=http://127.0.0.1:0")


def test_other_values_that_etcd_takes(parse: Parse, tmp_path: Path) -> None:
    harmless = ("--strict-reconfig-check=false", "--experimental-corrupt-check-time=0m", "--quota-backend-bytes=-1")
    assert parse(*harmless)[0].quota_bytes > 1 << 60
    config = parse("--auto-compaction-mode=revision", "--auto-compaction-retention=10")[0]
    assert (config.keep_revisions, config.keep_revisions_interval_s) == (10, 300)
    with pytest.raises(NotSupported):
        parse("--experimental-corrupt-check-time=1m")
    with pytest.raises(UsageError, match="cipher-suites"):
        parse(*certificate(tmp_path, ""), "--cipher-suites=ECDHE-RSA-AES128-GCM-SHA256")


@pytest.mark.parametrize("files", [1024, 4096, 65536])
def test_a_metrics_port_leaves_descriptors_for_the_engine(files: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _kind: (files, files))
    assert 100 < room_for_monitors() <= max(OWN_FILES, files // 8) // 4


@pytest.mark.parametrize("wildcard", ["0.0.0.0", "[::]", ""])
def test_a_wildcard_stands_for_both_address_families(parse: Parse, wildcard: str) -> None:
    def listen(address, _context):
        bound.append(address)
        return address[1]

    config, bound = parse(f"--listen-client-urls=http://[::1]:7,http://{wildcard}:7,http://127.0.0.1:8")[0], []
    EtcdServer(config)._bind_all(SimpleNamespace(listen=listen, stop=None), config.urls.clients)
    assert bound == [("*", 7), ("127.0.0.1", 8)]


def test_web_tokens(parse: Parse, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    certificate(tmp_path, "")
    (tmp_path / "secret").write_bytes(b"s" * 32)
    signed = parse("--auth-token=jwt,sign-method=ES256,priv-key=ca/one/tls.key,ttl=10m")[0].web_tokens
    shared = parse("--auth-token=jwt,sign-method=HS256,priv-key=secret")[0].web_tokens
    token = signed.issue("ada", 7)
    unsigned = jwt.encode({"username": "ada", "revision": 7, "exp": 1 << 40}, None, "none")
    assert signed.user(token, 7) == shared.user(shared.issue("ada", 7), 7) == "ada"
    assert {signed.user(token, 8), shared.user(token, 7), signed.user(unsigned, 7), signed.user("é", 7)} == {None}
    foreign = {"username": "ada", "exp": 1 << 40, "aud": "etcd", "iss": "other", "sub": 5}
    for revision, user in ((7, "ada"), (1_000_000, "ada"), (6, None), ("8", None), (None, None)):
        assert shared.user(jwt.encode(foreign | {"revision": revision}, shared._private_key, "HS256"), 7) == user
    monkeypatch.setattr("nokv.gateways.etcd.web_tokens.time", SimpleNamespace(time=lambda: time.time() + 602))
    assert signed.user(token, 7) is None
    for wrong in ("none,priv-key=secret", "HS256", "RS256,priv-key=ca/one/tls.key", "ES256,priv-key=secret"):
        with pytest.raises(UsageError, match="--auth-token"):
            parse(f"--auth-token=jwt,sign-method={wrong}")

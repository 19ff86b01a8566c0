"""What a certificate's role allows, and what the logs show of logins and passwords."""

import asyncio

import pytest
import redis

from nokv.cli.main import run
from nokv.gateways.redis.core.settings import Settings
from nokv.gateways.redis.server.listener import listening_context
from nokv.server.logins import LINES_PER_PERIOD_MAX, PERIOD_S, RefusedLogins
from nokv.server.options import tls_of
from tests.unit.gateways.redis.serving import replies, serving


async def test_no_login_lets_a_writer_certificate_change_the_server(tmp_path):
    def connect(role):
        files = {"ssl_certfile": ca / role / "tls.crt", "ssl_keyfile": ca / role / "tls.key"}
        return redis.Redis("127.0.0.1", server.settings.port, ssl=True, ssl_ca_certs=ca / "ca.crt", protocol=2, **files)

    def use():
        with connect("admin") as admin, connect("writer") as writer:
            for client, change in [
                (admin, "ACL SETUSER ann on >secret ~* +@all"),
                (writer, "AUTH ann secret"),
                (admin, "ACL SETUSER ann &*"),
                (writer, "RESET"),
            ]:
                client.execute_command(*change.split())
                for line in ("CONFIG SET maxmemory 1", "ACL SETUSER bob", "ACL LIST", "CLIENT KILL ID 1", "SHUTDOWN"):
                    with pytest.raises(redis.exceptions.NoPermissionError, match="role admin"):
                        writer.execute_command(*line.split())
            assert writer.set("k", 1) and writer.client_list() and writer.config_get("maxmemory") == {"maxmemory": "0"}

    ca = tmp_path / "ca"
    assert run(["cert", "init", str(ca)]) == 0
    for role in ("admin", "writer"):
        assert run(["cert", "issue", str(ca), role, "--host", "127.0.0.1", "--role", role]) == 0
    identity = tls_of(str(ca / "admin"), None, None, None, client_certificates=True)
    async with serving(tmp_path / "data", Settings(), listening_context(identity, checks_clients=True)) as server:
        await asyncio.to_thread(use)


async def test_no_log_shows_a_password(tmp_path, caplog):
    lines = ["AUTH secret1", "HELLO 2 AUTH secret2 default", "AUTH secret", "acl setuser ann on >secret3 <secret4"]
    lines += ["CONFIG SET timeout 0 masterauth secret5", "CONFIG SET requirepass secret6"]
    async with serving(tmp_path, Settings(b"secret", slow_us=0)) as server:
        *_, slow_log = await replies(server, *lines, "SLOWLOG GET")
    assert len(slow_log) == len(lines) and "secret" not in str(slow_log) + caplog.text
    known, unknown = (message for message in caplog.messages if "refused a login from 127.0.0.1:" in message)
    assert "'default'" in known and "unknown user" in unknown


def test_refused_logins_are_logged_at_a_limited_rate(caplog):
    now_s = 0.0
    logins = RefusedLogins(lambda: now_s)
    for _ in range(LINES_PER_PERIOD_MAX + 70):
        logins.wrong_password("host:1", "ann")
    assert len(caplog.messages) == LINES_PER_PERIOD_MAX
    now_s += PERIOD_S
    logins.wrong_password("host:1", "ann\n")
    assert caplog.messages[-1].endswith(r"'ann\n' (70 earlier refusals were not logged)")


async def test_users_survive_a_restart(tmp_path):
    def create():
        with redis.Redis("127.0.0.1", server.settings.port) as client:
            client.acl_setuser("ann", True, passwords=["+secret"], categories=["+@read"], keys=["*"])

    def use():
        with redis.Redis("127.0.0.1", server.settings.port, username="ann", password="secret") as ann:
            assert ann.get("k") is None
            with pytest.raises(redis.exceptions.NoPermissionError):
                ann.set("k", 1)

    for step in (create, use):
        async with serving(tmp_path, Settings()) as server:
            await asyncio.to_thread(step)

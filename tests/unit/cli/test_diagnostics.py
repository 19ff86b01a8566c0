"""The diagnostic commands on a directory, and the names of clients.

tests/e2e/operations/test_diagnostics.py has a cluster.
"""

import json
from types import SimpleNamespace

import pytest

import nokv
from nokv.cli.commands.cluster.diagnostics import _blockers_text
from nokv.rpc.access import client_of
from tests.e2e.helpers.commands import call, ok


@pytest.mark.parametrize(
    ("command", "field"), [("hot", "reads"), ("slow", "requests"), ("blockers", "locks"), ("elections", "elections")]
)
def test_a_directory_gets_an_empty_report_and_the_reason(tmp_path, command, field):
    with nokv.open(tmp_path / "data"):
        assert "is a directory: " in ok(command, "--db", tmp_path / "data")
        assert json.loads(ok(command, "--db", tmp_path / "data", "--json"))[field] == []
    assert call(command, "--db", tmp_path / "missing").returncode == 3


@pytest.mark.parametrize(
    ("certificate", "user_agent", "name"),
    [
        (b"", "nokv (worker.py[47])", "worker.py[47]@10.0.0.8"),
        (b"alice", "nokv (worker.py[47]) grpc-python/1.75", "alice/worker.py[47]@10.0.0.8"),
        (b"", "nokv", "nokv@10.0.0.8:4000"),
        (b"", "grpc-go/1.60.0", "grpc-go@10.0.0.8:4000"),
        (b"", "\x1b[2J", "10.0.0.8:4000"),
        (b"", "x" * 1000, "x" * 64 + "@10.0.0.8:4000"),
        (b"a\x1b", "", "a\\x1b@10.0.0.8:4000"),
    ],
)
def test_the_name_of_a_client_is_short_and_printable(certificate, user_agent, name):
    subject = {"x509_common_name": [certificate]}
    context = SimpleNamespace(user_agent=user_agent, peer=lambda: "ipv4:10.0.0.8:4000", auth_context=lambda: subject)
    assert client_of(context) == name


def test_blockers_does_not_call_a_lock_beyond_the_limit_a_watcher():
    lock = {"client": "worker", "age_ms": 1000, "start_ts": 1, "key": b"k", "keys": 1}
    report = {"safe_point": None, "locks": [lock, lock], "snapshots": [], "watchers": [], "missing": []}
    assert "and 1 younger one; --limit shows more" in _blockers_text(report, 1)

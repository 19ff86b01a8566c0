"""Behaviour that is specific to etcd:// and tikv://: addresses, limits, logins and failing servers."""

import datetime
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import nokv
from nokv.client.address import Address, parse_address
from nokv.client.loop_thread import LoopThread
from nokv.rpc.certificates import init_ca, issue
from tests.e2e.engines.servers import TIMEOUT_S, ask_etcd, connect, real_etcd
from tests.e2e.engines.tikv_stand_in import TikvStandIn
from tests.e2e.helpers.commands import ROOT, call, ok

pytestmark = pytest.mark.e2e


def test_addresses() -> None:
    assert parse_address("a:1, b:2") == parse_address("nokv://a:1,b:2/") == Address("nokv", ("a:1", "b:2"))
    assert parse_address(["etcd://u:p@,/@a:1", "etcd://[::1]:2"]) == Address("etcd", ("a:1", "[::1]:2"), "u:p@,/")
    for wrong in ("http://a:1", "etcd://", "etcd://u:secret@a", "etcd://a:1/x", "etcd://a:1,tikv://b:2", "file:"):
        with pytest.raises(nokv.UsageError) as raised:
            nokv.connect(wrong)
        assert "secret" not in str(raised.value)


def read_many_and_write(txn: Any) -> None:
    txn.get_many([b"%d" % n for n in range(129)])
    txn.put(b"k", b"")


def scan_and_write(txn: Any) -> None:
    txn.put(b"count", b"%d" % txn.count())


def test_what_etcd_cannot_do_is_refused_by_name(etcd: str) -> None:
    with connect(etcd) as db:
        for name, verb in {
            "empty key": lambda: db.put_many({b"a": b"", b"": b""}),
            "too large": lambda: db.put(b"k", bytes(1_600_000)),
            "larger than max": lambda: db.put(b"k", bytes(3_000_000)),
            "too many operations": lambda: db.run(lambda txn: txn.put_many({b"%d" % n: b"" for n in range(129)})),
            "atomic=False": lambda: db.put_many({b"%d" % n: b"" for n in range(129)}),
            'isolation="snapshot"': lambda: db.run(read_many_and_write),
            "family": lambda: db.family("f"),
        }.items():
            with pytest.raises(nokv.NotSupported, match=name):
                verb()
        with pytest.raises(nokv.NotSupported, match="129 reads") as refused:
            db.run(read_many_and_write)
        assert refused.value.hint.startswith("read fewer keys")
        assert not list(db)
    refusal = call("regions", "--coordinator", etcd).stderr
    assert "needs a NoKV cluster" in refusal and "commands that read and write data" in refusal


def test_other_clients_of_etcd_see_the_data_and_may_compact_and_revoke(etcd: str) -> None:
    with connect(etcd) as db:
        later = (int(datetime.datetime.now().timestamp()) + 3600) * 1000
        db.run(lambda txn: txn.put(b"k", b"v", expires_at_ms=later))
        (record,) = ask_etcd(etcd, "Range", key=b"k").kvs
        assert record.value == b"v" and 3500 < ask_etcd(etcd, "LeaseTimeToLive", ID=record.lease).TTL <= 3601
        snapshot, old = db.snapshot(), db.transaction()
        old.put(b"other", old.get(b"k"))
        ask_etcd(etcd, "LeaseRevoke", ID=record.lease)
        db.run(lambda txn: txn.put(b"k", b"again", expires_at_ms=later))
        ask_etcd(etcd, "Compact", revision=db.timestamp())
        with pytest.raises(nokv.PreconditionFailed, match="compacted"):
            snapshot.get(b"k")
        with pytest.raises(nokv.Conflict):
            old.commit()
        assert dict(db) == {b"k": b"again"}


def test_a_write_that_keeps_an_expiry_keeps_the_lease(etcd: str) -> None:
    def lease():
        (record,) = ask_etcd(etcd, "Range", key=b"hits").kvs
        return record.lease

    with connect(etcd) as db:
        db.increment(b"hits", ttl_ms=600_000)
        first = lease()
        for change in (
            lambda: db.increment(b"hits", ttl_ms=600_000),
            lambda: db.run(lambda txn: txn.increment(b"hits"), isolation="snapshot"),
            lambda: ok("put", "hits", "7", "--keep-ttl", "--db", etcd),
        ):
            change()
            assert lease() == first
        db.run(lambda txn: txn.put(b"hits", b"8", ttl_ms=txn.ttl(b"hits") + 60_000))
        assert lease() != first and db.ttl(b"hits") > 650_000


@pytest.mark.parametrize("count", [1, 64, 128])
@pytest.mark.parametrize("prefix", [b"route/", None])
def test_a_range_of_any_size_is_replaced_in_one_transaction(etcd: str, prefix, count) -> None:
    others = {b"\0": b"first", b"z": b"last"}
    new = {b"route/%03d" % (2 * n + 1): b"new" for n in range(count)}

    def replace(txn):
        txn.get(b"z")
        txn.clear() if prefix is None else txn.delete_range(prefix=prefix)
        txn.put_many(new)

    with connect(etcd) as db:
        db.put_many({b"route/%03d" % n: b"old" for n in range(300)} | others, atomic=False)
        db.run(replace)
        assert dict(db) == new | (others if prefix else {})


def test_a_member_that_is_down_or_stopped(etcd: str, tmp_path: Path) -> None:
    """The second "member" is another etcd, so that the test sees where each write went."""
    with real_etcd(tmp_path) as (host, process), connect(f"etcd://{host},{etcd}") as db, connect(etcd) as second:
        with connect(f"etcd://{host}") as first:
            first.get(b"ready")
        db._inner.backend._members._attempt_timeout_s = TIMEOUT_S  # a busy machine must not make it move on yet
        db.put(b"first", b"")
        process.send_signal(signal.SIGSTOP)
        os.waitpid(process.pid, os.WUNTRACED)
        with pytest.raises(nokv.Indeterminate):
            db.put(b"never sent twice", b"", timeout_s=0.3)
        db._inner.backend._members._attempt_timeout_s = TIMEOUT_S
        db.put(b"second", b"")
        assert list(second) == [b"second"]
    with socket.socket() as nobody:
        nobody.bind(("127.0.0.1", 0))
        down = f"etcd://127.0.0.1:{nobody.getsockname()[1]}"
        with connect(f"{down},{etcd}") as db:
            db.put(b"k", b"")
        with connect(down, timeout_s=0.1) as db, pytest.raises(nokv.DeadlineExceeded):
            db.put(b"k", b"")
        assert call("copy", down, tmp_path / "to", "--timeout", "0.1").returncode == 5
        assert not (tmp_path / "to").exists()


def test_a_user_of_etcd_with_one_prefix(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with real_etcd(tmp_path, "--bcrypt-cost=4") as (host, _), connect(f"etcd://{host}") as nobody:
        nobody.get(b"ready")
        for name in ("root", "app"):
            ask_etcd(host, "UserAdd", name=name, password="s@cret", options={})
            ask_etcd(host, "RoleAdd", name=name)
            ask_etcd(host, "UserGrantRole", user=name, role=name)
        ask_etcd(host, "RoleGrantPermission", name="app", perm={"permType": 2, "key": b"a/", "range_end": b"a0"})
        ask_etcd(host, "AuthEnable")
        with connect(f"etcd://app:s%40cret@{host}") as db, connect(f"etcd://app:wrong@{host}") as wrong:
            assert db.setdefault(b"a/1", b"v") == b"v" and "cret" not in repr(db)
            db._inner.backend._members._token = "expired.1"
            db.put(b"a/2", b"v")
            assert db.count(prefix=b"a/") == 2
            for refused in (db, wrong, nobody):
                with pytest.raises(nokv.NotAllowed):
                    refused.put(b"b", b"")
        monkeypatch.setenv("NOKV_ETCD_PASSWORD", "s@cret")
        assert '"keys": 2' in ok("copy", f"etcd://app@{host}", tmp_path / "d", "--prefix", "a/", "--json")


def test_etcd_with_tls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    now = datetime.datetime.now(datetime.UTC)
    init_ca(tmp_path / "ca", now=now)
    own = issue(tmp_path / "ca", "etcd", ["127.0.0.1"], now=now).directory
    with real_etcd(tmp_path, f"--cert-file={own}/tls.crt", f"--key-file={own}/tls.key", scheme="https") as (host, _):
        with connect(f"etcd://{host}", tls_dir=own) as db:
            db.setdefault(b"k", b"v")
        with connect(f"etcds://{host}") as db, pytest.raises(nokv.NotTrusted):
            db.get(b"k")
        monkeypatch.setenv("SSL_CERT_FILE", f"{own}/ca.crt")
        with connect(f"etcds://{host}") as db:
            assert db[b"k"] == b"v"


def test_etcd_with_a_certificate_that_openssl_has_made(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    request = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    authority = ["-subj", "/CN=authority", "-keyout", "ca.key", "-out", "ca.crt"]
    server = ["-subj", "/CN=etcd", "-keyout", "tls.key", "-out", "tls.crt", "-CA", "ca.crt", "-CAkey", "ca.key"]
    server += ["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"]
    for options in (authority, server):
        subprocess.run([*request, *options], cwd=tmp_path, check=True, capture_output=True)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.crt"))
    files = f"--cert-file={tmp_path}/tls.crt", f"--key-file={tmp_path}/tls.key"
    with real_etcd(tmp_path, *files, scheme="https") as (host, _), connect(f"etcds://{host}") as db:
        assert db.setdefault(b"k", b"v") == b"v"


def test_what_tikv_cannot_do_is_refused_by_name(tikv: str) -> None:
    with connect(tikv) as db:
        for name, verb in {
            "ttl": lambda: db.put(b"k", b"", ttl_ms=1000),
            "ttl is": lambda: db.run(lambda txn: txn.put(b"k", b"", ttl_ms=1000)),
            "expect": lambda: db.put(b"k", b"", expect=0),
            "get_versioned": lambda: db.get_versioned(b"k"),
            "a value above": lambda: db.put(b"k", bytes(4 << 20)),
            'isolation="snapshot"': lambda: db.run(scan_and_write),
            "tls_dir": lambda: connect(tikv, tls_dir="ca/alice"),
        }.items():
            with pytest.raises(nokv.NotSupported, match=name):
                verb()
        assert not list(db)


def test_a_large_put_many_on_tikv_is_one_transaction(tikv: str, stand_in: TikvStandIn) -> None:
    pairs = {b"%c%03d" % (letter, n): b"" for letter in b"az" for n in range(600)}
    with connect(tikv) as db:
        db.put_many(pairs)
        assert dict(db) == pairs
    assert len({ts for versions in stand_in._versions.values() for ts, _ in versions}) == 1


def test_a_commit_of_tikv_without_an_answer_is_not_rolled_back(tikv: str, stand_in: TikvStandIn) -> None:
    stand_in.unanswered = "KvCommit"
    with connect(tikv) as db, pytest.raises(nokv.Indeterminate):
        db.put_many({b"a": b"1", b"z": b"1"})
    stand_in.locks[b"z"][0]["ttl"] = 0
    with connect(tikv) as db:
        assert dict(db) == {b"a": b"1", b"z": b"1"}


@pytest.mark.long(ci=True)
def test_a_client_of_tikv_follows_a_store_to_another_address(tikv: str, stand_in: TikvStandIn) -> None:
    with connect(tikv) as db:
        db.put(b"k", b"1")
        LoopThread.shared().run(stand_in.move_store())
        assert db.get(b"k") == b"1"
        LoopThread.shared().run(stand_in.move_store())
        with pytest.raises(nokv.Indeterminate):
            db.put(b"k", b"2")
        db.put(b"k", b"3")
        assert db.get(b"k") == b"3"


def test_a_program_that_forks_and_closes_nothing(tikv: str) -> None:
    program = f"""
import os, nokv
db = nokv.connect({tikv!r}, timeout_s=40)
db.transaction().put(b"dropped", b"")
left_open = db.transaction()
if os.fork() == 0:
    try:
        nokv.connect({tikv!r}).get(b"k")
    except nokv.Closed:
        os._exit(0)
assert os.wait()[1] == 0 and not list(db)
[db.transaction() for _ in range(20)]  # their rollbacks run while the program exits
"""
    done = subprocess.run([sys.executable, "-Wignore", "-c", program], capture_output=True, text=True, cwd=ROOT)
    assert (done.returncode, done.stderr) == (0, "")

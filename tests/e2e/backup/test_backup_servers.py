"""Backups beside real processes: a running `nokv etcd` or `nokv redis`, and a backup that gets SIGTERM."""

import json
import shutil
import signal
import subprocess
import sys

import pytest
import redis

import nokv
from nokv.backup.create import create_from_cluster, create_from_open_directory
from nokv.backup.restore import restore, verify
from nokv.gateways.etcd.member.directory import dump_directory
from nokv.local.cluster import LocalCluster
from tests.e2e.backup.servers import serving
from tests.e2e.helpers.commands import ROOT, ok

pytestmark = [pytest.mark.long(ci=True), pytest.mark.e2e, pytest.mark.timeout(600)]


def connect(kind, port):
    return nokv.connect(f"etcd://127.0.0.1:{port}", timeout_s=60) if kind == "etcd" else redis.Redis("127.0.0.1", port)


@pytest.mark.parametrize("kind", ["etcd", "redis"])
def test_the_directory_of_a_running_server(kind, tmp_path):
    data = {b"key %d" % number: b"%d" % number for number in range(20)}
    with serving(kind, tmp_path / "data") as port, connect(kind, port) as client:
        for key, value in data.items():
            (client.put if kind == "etcd" else client.set)(key, value)
        made = create_from_open_directory(tmp_path / "data", tmp_path / "place").backup
    assert verify(tmp_path / "place").whole == [made.id]
    restore(tmp_path / "place", tmp_path / "again")
    with serving(kind, tmp_path / "again") as port, connect(kind, port) as client:
        assert {key: client.get(key) for key in data} == data


def test_an_etcd_is_restored_at_a_higher_revision(tmp_path):
    with serving("etcd", tmp_path / "data") as port, connect("etcd", port) as client:
        client.put_many({b"key %d" % number: b"old" for number in range(100)})
        create_from_open_directory(tmp_path / "data", tmp_path / "place")
        client.put(b"key 1", b"new")
        made = create_from_open_directory(tmp_path / "data", tmp_path / "place").backup
    assert made.runs == 2
    ok("backup", "restore", tmp_path / "place", "--workdir", tmp_path / "again", "--bump-revision", 10**9)
    with dump_directory(str(tmp_path / "again")) as dump:
        assert dump.revision == dump.compacted == made.sequence + 10**9
    with serving("etcd", tmp_path / "again") as port, connect("etcd", port) as client:
        assert client.get(b"key 1") == b"new" and len(list(client.scan())) == 100
        client.put(b"key 2", b"later")
        assert client.timestamp() > 10**9


def test_sigterm_leaves_the_unfinished_backup_to_the_next_prune(tmp_path):
    with nokv.open(tmp_path / "data") as db:
        db.put(b"a", b"1")
    program = (
        "import signal, nokv.cli.commands.data.backup, nokv.cli.main\n"
        "nokv.cli.commands.data.backup.note = lambda line: signal.raise_signal(signal.SIGTERM)\n"
        "nokv.cli.main.main()"
    )
    words = [sys.executable, "-c", program, "backup", "create", tmp_path / "place", "--workdir", tmp_path / "data"]
    assert subprocess.run(words, check=False).returncode == -signal.SIGTERM
    assert list((tmp_path / "place").glob("*/ABANDONED"))
    ok("backup", "prune", tmp_path / "place", "--keep-last", 1)
    assert not list((tmp_path / "place").iterdir())


def test_the_alert_for_a_stale_backup(tmp_path):
    if shutil.which("promtool") is None:
        pytest.skip("needs the program promtool")
    metric = 'nokv_backup_newest_timestamp_seconds{source="%s"}'
    values = {"stale": "0x48", "unmounted": "0x10", "fresh": "0+3600x48"}
    summary = "The newest backup of %s is more than 36 hours old. Run nokv backup list."
    alerts = [
        {"exp_labels": {"severity": "warning", "source": name}, "exp_annotations": {"summary": summary % name}}
        for name in ("stale", "unmounted")
    ]
    case = {
        "interval": "1h",
        "input_series": [{"series": metric % name, "values": series} for name, series in values.items()],
        "alert_rule_test": [
            {"eval_time": time, "alertname": "NoKVBackupStale", "exp_alerts": expected}
            for time, expected in (("35h", []), ("40h", alerts))
        ],
    }
    rules = {"rule_files": [str(ROOT / "examples/monitoring/alerts.yml")], "evaluation_interval": "1h", "tests": [case]}
    (tmp_path / "test.yml").write_text(json.dumps(rules))
    subprocess.run(["promtool", "test", "rules", tmp_path / "test.yml"], check=True)


def test_a_cluster_gets_a_new_base_when_most_of_its_rows_are_gone(tmp_path):
    at = ("--dir", tmp_path / "c")
    ok("cluster", "up", *at, "--stores", 1, "--meta-roots", 1, "--detach")
    try:
        addresses = LocalCluster.load(tmp_path / "c").coordinator_addresses
        with nokv.connect(addresses, timeout_s=60) as db:
            db.put_many({b"%04d" % number: b"x" * 50 for number in range(3000)})
            db.family("more", create=True).put(b"a", b"1", ttl_ms=10**6)
            for end, runs in ((b"0001", 1), (b"0100", 2), (b"2900", 1)):
                db.delete_range(b"0000", end)
                made = create_from_cluster(addresses, tmp_path / "place").backup
                restore(tmp_path / "place", again := tmp_path / end.decode())
                assert made.runs == runs and made.digest in ok("digest", *at) == ok("digest", "--workdir", again)
    finally:
        ok("cluster", "down", *at)

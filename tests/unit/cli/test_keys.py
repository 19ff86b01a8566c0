"""The everyday commands, and the one option that names their target."""

import json
import os
import re

import click
import pytest

import nokv
from nokv.api.durations import parse_duration_ms
from nokv.cli.commands.cluster.execution import _change_text
from nokv.cli.main import ALIASES, COMMANDS
from nokv.cli.tree import context_of, every_command
from tests.e2e.helpers.commands import call, call_alone, ok

AT = ("--db", "data")


@pytest.fixture(autouse=True)
def data(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with nokv.open("data") as db:
        for keyspace in (db, db.family("other", create=True)):
            keyspace.put_many({b"a": b"1", b"b": b"2", b"user:1": b"Ada", b"user:22": b"Grace"})


def test_help_lists_each_command_once_under_a_heading():
    shown = ok("help", "all")
    listed = re.findall(r"(?m)^  ([a-z][a-z-]+)  +[A-Z]", shown)
    assert sorted(listed) == sorted(COMMANDS.keys() - ALIASES.keys()) and "\nCommands:" not in shown
    assert ok("help") == ok("--help") and ok("help", "region", "split") == ok("region", "split", "--help")
    assert "Did you mean `region`" in call("help", "regoin").stderr
    assert not re.search(r"(?m)^  list ", ok("region", "--help")) and ok("region", "list", *AT) == ok("regions", *AT)


def test_every_command_with_a_target_takes_db():
    servers = {"serve", "coordinator", "meta-root", "etcd"}
    creators = {"backup restore", "root recover", "etcd import", "etcd export"}
    for path, _ in every_command():
        options = {name for p in context_of(path).command.params if isinstance(p, click.Option) for name in p.opts}
        if options & {"--workdir", "--dir", "--coordinator"} and " ".join(path) not in servers | creators:
            assert "--db" in options, path


def test_db_detects_the_kind_of_target(monkeypatch):
    assert ok("get", "a", *AT) == "1\n"
    assert "exclude each other" in call("get", "a", *AT, "--workdir", "data").stderr
    assert "is a database, not a cluster" in call("stores", *AT).stderr
    assert "needs a database directory" in call("repair", "--db", "127.0.0.1:1").stderr
    for address in ("127.0.0.1:1", "nokv://127.0.0.1:1"):
        assert "no coordinator answers at 127.0.0.1:1" in call("stores", "--db", address).stderr
    nokv.open("host:1").close()
    monkeypatch.setenv("NOKV_DB", "data")
    assert (ok("count"), ok("count", "--db", "host:1"), ok("count", "--workdir", "host:1")) == ("4\n", "0\n", "0\n")


@pytest.mark.parametrize("family", [(), ("--family", "other")])
def test_del_takes_several_keys_or_a_prefix(family):
    assert ok("del", "--prefix", "user:", "--dry-run", *AT, *family) == "would delete 2 keys\n"
    for refused in ((), ("a", "--prefix", "u"), ("--prefix", "")):
        assert call("del", *refused, *AT, *family).returncode == 2
    assert call("del", "a", "k" * 100_000, *AT, *family).returncode != 0
    ok("del", "--prefix", "user:", *AT, *family)
    assert ok("keys", *AT, *family) == "a\nb\n"
    ok("del", "a", "missing", "b", *AT, *family)
    assert sorted([ok("count", *AT), ok("count", *AT, "--family", "other")]) == ["0\n", "4\n"]


@pytest.mark.parametrize(("pattern", "found"), [("user:?", "user:1"), ("*2", "user:22"), ("[^u]*", "a b"), ("a", "a")])
def test_keys_matches_a_pattern(pattern, found):
    assert ok("keys", pattern, *AT).split() == found.split()


def test_put_with_a_time_to_live():
    ok("put", "a", "2", "--ttl", "1d", *AT)
    assert 23 * 3_600_000 < json.loads(ok("ttl", "a", *AT, "--json"))["ttl_ms"] <= 24 * 3_600_000
    assert "expires" in ok("ttl", "a", *AT)
    ok("put", "a", "3", *AT)
    assert ok("ttl", "a", *AT) == "no expiry\n" and call("ttl", "missing", *AT).returncode == 3


def test_durations():
    assert [parse_duration_ms(text, "") for text in ("90", "0.5", "500ms", "1h30m")] == [90_000, 500, 500, 5_400_000]
    for text in ("", "0", "-5", "1h30", "5 months", "nan", "1e9", "0.1ms", "٣"):
        with pytest.raises(nokv.UsageError):
            parse_duration_ms(text, "--ttl")


def test_compact_frees_the_space_of_deleted_keys():
    with nokv.open("data") as db:
        db.put_many({b"big:%d" % n: os.urandom(200) for n in range(1000)})
        db.flush()
    ok("del", "--prefix", "big:", *AT)
    done = json.loads(ok("compact", *AT, "--json"))
    assert done["bytes_after"] < 20_000 and ok("count", *AT) == "4\n"


@pytest.mark.long(ci=True)
def test_nokv_shell_is_the_shell():
    done = call_alone("nokv.cli", "shell", *AT, "-c", "get a", "-c", "get missing")
    assert (done.stdout, done.returncode) == ("1\n", 3)


def test_execution_describes_changes_in_words():
    regions = [{"peers": [{"peer_id": 201, "store_id": 2}]}]
    for name, text in {
        "split/1/1/757365723a35": "split at user:5",
        "add-peer/1/201/learner/1": "add store-2 as learner",
        "remove-peer/1/301/4": "remove peer 301",
        "merge/1/302/2/2": "merge region 302 into region 1",
        "unknown": "other",
    }.items():
        assert _change_text({"transition_id": name, "kind": "other"}, regions) == text

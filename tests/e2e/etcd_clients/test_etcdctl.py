"""The same etcdctl sessions must print the same text with NoKV and with etcd. `pytest -s` shows them."""

import re
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.e2e.etcd_clients.programs import etcdctl, running_etcdctl

pytestmark = pytest.mark.e2e


class Terminal:
    def __init__(self, address: str, folder: Path) -> None:
        self.address, self.folder, self.screen = address, folder, ""

    def run(self, line: str, typed: str = "", *, varies: str = "") -> str:
        """Run a command. `varies` matches output that also differs between two runs of etcd: times, sizes, ports."""
        shown = etcdctl(self.address, line, typed)
        self.show(line, re.sub(varies, "_", shown) if varies else shown)
        return shown

    def show(self, line: str, shown: str) -> None:
        text = f"$ etcdctl {line}\n{shown}".replace(self.address, "ADDRESS")
        self.screen += re.sub(r" +\b[0-9a-f]{12,16}\b|\b[0-9a-f]{12,16}\b", " ID", text)

    def revision(self) -> int:
        return int(re.findall(r'"revision":(\d+)', etcdctl(self.address, "get any -w json"))[0])


def put_get_del(terminal: Terminal) -> None:
    for line in ("put a/1 one", "put a/2 'two ü'", "put a/1 uno --prev-kv", "put '' x", "put a/9 --ignore-value"):
        terminal.run(line)
    assert terminal.run("get a/ --prefix") == "a/1\nuno\na/2\ntwo ü\n"
    terminal.run("get a/ a0 --sort-by=MODIFY --order=DESCEND --limit=1 --keys-only")
    terminal.run("get a/1 -w json", varies=r'(?<=_id":)\d+|(?<=term":)\d+')
    for line in (f"get a/1 --rev={terminal.revision() - 1}", "get a --rev=9999", "del a/ --prefix --prev-kv", "del a"):
        terminal.run(line)


def txn(terminal: Terminal) -> None:
    typed = 'mod("t") = "0"\n\nput t first\nget t\n\nget t\ndel t\n\n'
    assert [terminal.run("txn", typed).split()[0] for _ in range(2)] == ["SUCCESS", "FAILURE"]
    terminal.run("txn", "\nput t 1\nput t 2\n\n\n")


def watch_and_compaction(terminal: Terminal) -> None:
    terminal.run("put w/1 past")
    start = terminal.revision()
    line = f"watch w/ --prefix --prev-kv --rev={start}"
    with running_etcdctl(terminal.address, line) as watcher:
        shown = [watcher.stdout.readline() for _ in range(3)]
        terminal.run("put w/1 live")
        terminal.run("del w/1")
        terminal.show(line, "".join(shown + [watcher.stdout.readline() for _ in range(10)]))
    for after in (f"compaction {start + 1} --physical", f"compaction {start}", f"get w/1 --rev={start}"):
        terminal.run(after)
    assert "has been compacted" in terminal.run(line)


def lease(terminal: Terminal) -> None:
    number = terminal.run("lease grant 600").split()[1]
    assert terminal.run(f"put leased x --lease={number}") == "OK\n"
    terminal.run(f"lease timetolive {number} --keys", varies=r"remaining\((600|5\d\d)s\)")
    terminal.run("lease list")
    for verb in ("keep-alive --once", "revoke", "revoke", "timetolive", "keep-alive --once"):
        terminal.run(f"lease {verb} {number}")
    terminal.run("get leased")


def _take_turns(terminal: Terminal, name: str, first: str, second: str) -> None:
    with running_etcdctl(terminal.address, first) as holder:
        terminal.show(first, holder.stdout.readline())
        with running_etcdctl(terminal.address, second) as waiter:
            while etcdctl(terminal.address, f"get {name}/ --prefix --keys-only").count(name) < 2:
                assert waiter.poll() is None
            holder.send_signal(signal.SIGINT)
            terminal.show(second, waiter.stdout.readline())
            waiter.send_signal(signal.SIGINT)
            terminal.screen += holder.stdout.read() + waiter.stdout.read()
    assert not terminal.run(f"get {name}/ --prefix")
    for left in etcdctl(terminal.address, "lease list").splitlines()[1:]:
        etcdctl(terminal.address, f"lease revoke {left}")


def lock(terminal: Terminal) -> None:
    assert terminal.run("lock door echo inside") == "inside\n"
    _take_turns(terminal, "door", "lock door", "lock door")


def elect(terminal: Terminal) -> None:
    _take_turns(terminal, "chair", "elect chair ada", "elect chair bob")


def member(terminal: Terminal) -> None:
    added = terminal.run("member add new --learner --peer-urls=http://127.0.0.1:1", varies=r'(?<=CLUSTER=)".*"')
    number = added.split()[1]
    for line in (f"promote {number}", f"update {number} --peer-urls=http://127.0.0.1:2", *[f"remove {number}"] * 2):
        terminal.run(f"member {line}")
    terminal.run("member list", varies=r"^\w+|(?<=started, )[^,]+, http://[^,]+")
    terminal.screen = re.sub(rf" +{number}\b", " ID", terminal.screen)  # our ids are small numbers


def endpoint(terminal: Terminal) -> None:
    assert "is healthy" in terminal.run("endpoint health --cluster", varies=r"took = .*")
    terminal.run("endpoint status", varies=r"(?<=, )[\da-f.]+( .?B)?(?=,)")
    terminal.run("endpoint hashkv", varies=r"\d+$")
    terminal.run("alarm list")
    terminal.run("defrag")


def snapshot(terminal: Terminal) -> None:
    assert "Snapshot saved" in terminal.run(f"snapshot save {terminal.folder}/s.db")
    terminal.run(f"snapshot status {terminal.folder}/s.db", varies=r"^\w+|\d+, [\d.]+ .?B")


@pytest.mark.long(ci=True)
@pytest.mark.parametrize(
    "session", [put_get_del, txn, watch_and_compaction, lease, lock, elect, member, endpoint, snapshot]
)
def test_session(both: tuple[str, str], tmp_path: Path, session: Callable[[Terminal], None]) -> None:
    ours, theirs = (Terminal(address, tmp_path) for address in both)
    session(theirs)
    session(ours)
    print(ours.screen)
    assert ours.screen == theirs.screen

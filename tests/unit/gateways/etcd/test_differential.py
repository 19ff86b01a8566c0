"""The same random requests go to us and to a real etcd. Answers, revisions, errors and watch events must be equal."""

import queue
import random
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from nokv.local.etcd import EtcdThread
from nokv.pb import etcd_pb2 as pb
from nokv.rpc.etcd import METHODS, EtcdStub
from tests.counts import count
from tests.support.etcd_peer import connected, real_etcd
from tests.support.knobs import drawn_from
from tests.support.knobs.table import ETCD

# Use at most 12 keys. Go sorts that few by insertion, so ties have a predictable order.
KEYS = [b"\0", b"a", b"a\0", b"a/1", b"a/2", b"a0", b"b", b"b" * 200, b"c", b"\xff", b"\xff\xff"]
LEASES = [1, 2, -5, 255, (1 << 63) - 1]
TIMEOUT_S = 60


class Pair:
    def __init__(self, ours: EtcdStub, real: EtcdStub) -> None:
        self.stubs = ours, real
        self.revision = 1
        self.seen: Counter[str] = Counter()
        self.tokens: dict[str, list[str]] = {"": ["", ""]}

    def ask(self, method: str, as_user: str = "", /, **fields: Any) -> Any:
        request = METHODS[method].request(**fields)
        ours, real = (self._one(*side, method, request) for side in zip(self.stubs, self.tokens[as_user], strict=True))
        if isinstance(real, pb.AuthenticateResponse):
            self.tokens[request.name] = [ours.token, real.token]
            return real
        assert ours == real, f"{method} as {as_user!r}: {str(request)[:3000]}"
        if isinstance(real, tuple):
            self.seen[real[1]] += 1
        else:
            self.revision = real.header.revision
        return real

    def _one(self, stub: EtcdStub, token: str, method: str, request: Any) -> Any:
        try:
            response = getattr(stub, method)(request, timeout=TIMEOUT_S, metadata=[("token", token)] if token else [])
        except grpc.RpcError as error:
            return error.code(), error.details()
        response.header.CopyFrom(pb.ResponseHeader(revision=response.header.revision))
        if method == "LeaseTimeToLive":
            response.keys.sort()
            response.TTL = min(response.TTL, 1)
        elif method == "LeaseLeases":
            response.leases.sort(key=lambda lease: lease.ID)
        elif method == "Alarm":
            response.ClearField("header")  # etcd 3.4 sends none
        elif method == "RoleGet":
            response.perm.sort(key=lambda one: (one.key, one.range_end))
        return response


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[Pair]:
    with real_etcd(tmp_path, "--bcrypt-cost=4") as address, EtcdThread(tmp_path / "ours", bcrypt_cost=4) as server:
        with connected(server.address) as ours, connected(address) as real:
            yield Pair(ours, real)


class Requests(random.Random):
    revision = 1

    def rarely(self, chance: float, value: Any = True) -> Any:
        return value if self.random() < chance else None

    def key(self) -> bytes:
        return b"" if self.rarely(0.01) else self.choice(KEYS)

    def span(self) -> dict[str, Any]:
        return {"key": self.key(), "range_end": self.choice([b"", b"", b"\0", self.key(), self.key()])}

    def near(self) -> int:
        return self.revision + self.choice([1, 0, -1, -2, -self.randrange(12), -self.randrange(60)])

    def value(self) -> bytes:
        return self.choice([b"", b"x", b"y", b"z" * 300])

    def range(self) -> dict[str, Any]:
        bounds = [f"{side}_{what}_revision" for side in ("min", "max") for what in ("mod", "create")]
        return {
            **self.span(),
            **{name: self.rarely(0.1, self.near()) for name in bounds},
            **{name: self.rarely(0.15) for name in ("keys_only", "count_only", "serializable")},
            "revision": self.rarely(0.4, self.near()),
            "limit": self.rarely(0.4, self.randrange(-1, 5)),
            "sort_order": self.rarely(0.5, self.randrange(3)),
            "sort_target": self.rarely(0.5, self.randrange(5)),
        }

    def put(self) -> dict[str, Any]:
        flags = {"prev_kv": self.rarely(0.5), "ignore_value": self.rarely(0.08), "ignore_lease": self.rarely(0.08)}
        return {"key": self.key(), "value": self.value(), "lease": self.rarely(0.25, self.choice(LEASES)), **flags}

    def delete(self) -> dict[str, Any]:
        return {**self.span(), "prev_kv": self.rarely(0.5)}

    def compare(self) -> dict[str, Any]:
        values = [
            {"version": self.randrange(3)},
            {"create_revision": self.choice([0, self.near()])},
            {"mod_revision": self.choice([0, self.near()])},
            {"value": self.value()},
            {"lease": self.choice([0, *LEASES])},
        ]
        target = self.randrange(5)
        value = self.rarely(0.1, self.choice(values)) or values[target]
        return {**self.span(), "result": self.randrange(4), "target": target, **value}

    def txn(self, depth: int = 2) -> dict[str, Any]:
        keeps = self.rarely(0.3)  # etcd crashes if a transaction deletes a key and then puts it with ignore_value

        def operation(depth: int) -> dict[str, Any]:
            kind = self.randrange(7 if depth else 6)
            if kind == 6:
                return {"request_txn": make(depth - 1)}
            if kind == 5 and not keeps:
                return {"request_delete_range": self.delete()}
            if kind < 3:
                return {"request_put": self.put() | ({} if keeps else {"ignore_value": None, "ignore_lease": None})}
            return {"request_range": self.range()}

        def make(depth: int) -> dict[str, Any]:
            branches = {name: [operation(depth) for _ in range(self.randrange(4))] for name in ("success", "failure")}
            return {"compare": [self.compare() for _ in range(self.randrange(3))], **branches}

        return make(depth)

    def any(self) -> tuple[str, dict[str, Any]]:
        lease = {"ID": self.choice(LEASES)}
        table = [
            (25, "Put", self.put),
            (30, "Range", self.range),
            (4, "DeleteRange", self.delete),
            (30, "Txn", self.txn),
            (5, "LeaseGrant", lambda: {**lease, "TTL": self.choice([9000, 9000, 9_000_000_001])}),
            (2, "LeaseRevoke", lambda: lease),
            (3, "LeaseTimeToLive", lambda: {**lease, "keys": self.rarely(0.8)}),
            (1, "LeaseLeases", dict),
        ]
        ((_, method, make),) = self.choices(table, [row[0] for row in table])
        return method, make()

    def watch(self, start_revision: int) -> pb.WatchCreateRequest:
        filters = self.choice([[], [], [0], [1]])
        chosen = {"prev_kv": self.rarely(0.6), "watch_id": self.rarely(0.3, self.randrange(1, 5))}
        return pb.WatchCreateRequest(**self.span(), **chosen, filters=filters, start_revision=start_revision)


class Watching:
    """One watch stream. `told` holds each watcher's events, however they were divided into responses."""

    def __init__(self, stub: EtcdStub) -> None:
        self.requests: queue.Queue[Any] = queue.Queue()
        self.call = stub.Watch(iter(self.requests.get, None), timeout=TIMEOUT_S)
        self.told: dict[int, list[Any]] = defaultdict(list)

    def read(self) -> Any:
        response = next(self.call)
        self.told[response.watch_id] += response.events
        if response.created or response.canceled:
            self.told[response.watch_id].append((response.canceled, response.cancel_reason, response.compact_revision))
        return response

    def create(self, request: Any) -> int:
        self.requests.put(pb.WatchRequest(create_request=request))
        while not (response := self.read()).created:
            pass
        return response.watch_id

    def finish(self, revision: int) -> dict[int, list[Any]]:
        """Wait until all watchers have caught up, and return their events.

        When a new watcher of past revisions has caught up, so have all earlier ones. etcd catches them up in one
        unordered pass, so this waits for a second one.
        """
        for _ in range(2):
            last = self.create(pb.WatchCreateRequest(key=b"c", start_revision=revision))
            while len(self.told[last]) < 2:
                self.read()
        self.requests.put(None)
        self.call.cancel()
        return self.told


@pytest.mark.long(ci=True)
@pytest.mark.counted
@pytest.mark.parametrize("seed", range(2, 2 + count(1, 10, 200)))
@drawn_from(ETCD)
def test_keys_leases_and_watches(pair: Pair, seed: int) -> None:
    rng, compacted = Requests(seed), 0
    for _ in range(count(5, 12, 12)):
        streams = [Watching(stub) for stub in pair.stubs]
        for number in range(200):
            rng.revision = pair.revision
            if number % 20 == 0:
                start = rng.choice([0, max(1, rng.near()), pair.revision + 5, max(0, compacted - 1)])
                request = rng.watch(start + (0 < start == compacted))  # etcd 3.4 loses a deletion at that revision
                assert streams[0].create(request) == streams[1].create(request)
            method, fields = rng.any()
            pair.ask(method, **fields)
        pair.ask("Put", key=b"c")
        assert streams[0].finish(pair.revision) == streams[1].finish(pair.revision)
        for revision in (rng.near(), rng.near(), pair.revision + 1):
            if not isinstance(pair.ask("Compact", revision=revision, physical=rng.rarely(0.5)), tuple):
                compacted = revision
    assert len(pair.seen) >= 10 and pair.revision > 200, pair.seen


def test_limits_and_alarms(pair: Pair) -> None:
    puts = [{"request_put": {"key": b"%d" % number}} for number in range(129)]
    for success in (puts, puts[1:], [*puts[:64], {"request_txn": {"success": puts[65:]}}], [{}], []):
        pair.ask("Txn", success=success)
    for size in (1_500_000, 1_600_000, 2_200_000):
        pair.ask("Put", key=b"large", value=bytes(size))
    for revision in (-1, 0, 0, 1):
        pair.ask("Compact", revision=revision)
    for kind in (pb.NOSPACE, pb.CORRUPT):
        for action in ("ACTIVATE", "ACTIVATE", "GET", "DEACTIVATE", "DEACTIVATE"):
            pair.ask("Alarm", action=action, memberID=7, alarm=kind)
            pair.ask("Put", key=b"k")
            pair.ask("Txn", success=puts[:1])
            pair.ask("DeleteRange", key=b"k")
            pair.ask("LeaseGrant", ID=1, TTL=100)
    for method, fields in (
        ("MemberRemove", {}),
        ("MemberPromote", {}),
        ("MemberUpdate", {"peerURLs": ["http://127.0.0.1:1"]}),
    ):
        pair.ask(method, ID=77, **fields)
        # etcd 3.4 answers before its Raft node counts the change as applied, and drops another change until then.
        pair.ask("Put", key=b"k")
    pair.ask("MemberAdd", peerURLs=["nonsense"])
    pair.ask("MoveLeader", targetID=77)
    pair.ask("HashKV", revision=10_000)


@pytest.mark.long(ci=True)
@pytest.mark.counted
@pytest.mark.parametrize("seed", range(count(1, 5, 50)))
def test_users_and_roles(pair: Pair, seed: int) -> None:
    rng = Requests(seed)
    pair.ask("Authenticate", name="root", password="p")
    for method, fields in (
        ("UserAdd", {"name": "ann", "password": "p"}),
        ("UserAdd", {"name": "root", "password": "p"}),
        ("RoleAdd", {"name": "root"}),
        ("UserGrantRole", {"user": "root", "role": "root"}),
    ):
        pair.ask(method, **fields)
        pair.ask("AuthEnable")
    for name, password in (("root", "p"), ("ann", "p"), ("ann", "wrong"), ("nobody", "p")):
        pair.ask("Authenticate", name=name, password=password)
    pair.ask("UserDelete", "root", name="root")
    pair.ask("RoleDelete", "root", role="root")
    pair.ask("UserRevokeRole", "root", name="root", role="root")
    granted = [(b"a", b"b"), (b"b", b"c"), (b"c", b""), (b"d", b"\0"), (b"a/", b"a0")]
    for _ in range(count(150, 600, 600)):
        user, role, (key, end) = rng.choice(["ann", "ann", "bob"]), rng.choice(["r", "s"]), rng.choice(granted)
        permission = {"key": key, "range_end": end, "permType": rng.randrange(3)}
        method, fields = rng.choice(
            [
                *[("RoleGrantPermission", {"name": role, "perm": permission})] * 6,
                *[("RoleAdd", {"name": role}), ("UserGrantRole", {"user": user, "role": role})] * 3,
                ("RoleRevokePermission", {"role": role, "key": key, "range_end": end}),
                ("UserRevokeRole", {"name": user, "role": role}),
                ("UserAdd", {"name": user, "password": "p"}),
                ("UserDelete", {"name": "bob"}),
                ("RoleDelete", {"role": "s"}),
                *[("RoleGet", {"role": role}), ("UserGet", {"name": user}), ("UserList", {}), ("RoleList", {})],
            ]
        )
        pair.ask(method, rng.choice(["root"] * 6 + ["ann", ""]), **fields)
        key, end = rng.choice([*granted, (b"a", b"c"), (b"a", b"d"), (b"e", b""), (b"a/1", b"")])
        who, span = rng.choice(["ann"] * 9 + [""]), {"key": key, "range_end": end}
        method, fields = rng.choice(
            [
                ("Range", span),
                ("Put", {"key": key, "prev_kv": rng.rarely(0.5)}),
                ("DeleteRange", {**span, "prev_kv": rng.rarely(0.5)}),
                ("Txn", {"compare": [span], "failure": [{"request_put": {"key": b"c"}}]}),
            ]
        )
        pair.ask(method, who, **fields)
    assert pair.revision > 3 and pair.seen["etcdserver: permission denied"]
    pair.ask("UserChangePassword", "root", name="ann", password="q")
    pair.ask("Range", "ann", key=b"a")
    pair.ask("AuthDisable", "root")
    pair.ask("Range", key=b"a")

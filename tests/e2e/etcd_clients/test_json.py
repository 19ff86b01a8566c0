"""Compares the JSON gateway, and the Lock and Election services behind it, with etcd's."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.e2e.etcd_clients.contenders import b64, wait_for_contenders
from tests.e2e.etcd_clients.programs import ask, comparable, sent

pytestmark = pytest.mark.e2e


def keys(address: str) -> Iterator[Any]:
    key = {"key": b64("k")}
    yield ask(address, "/v3/kv/put", key | {"value": b64("one"), "unknown": 1, "lease": None})
    yield ask(address, "/v3beta/kv/put", key | {"value": b64("two???" * 10_000), "prevKv": True})
    yield ask(address, "/v3/kv/range", key | {"range_end": b64("l"), "sort_order": "DESCEND", "sort_target": 2})
    compare = key | {"target": "VERSION", "result": "GREATER", "version": "1"}
    yield ask(address, "/v3/kv/txn", {"compare": [compare], "success": [{"requestRange": key}, {"request_put": key}]})
    yield ask(address, "/v3/kv/deleterange", key | {"prev_kv": True})
    yield ask(address, "/v3/kv/compaction", {"revision": 9999})
    yield ask(address, "/v3/kv/put", b"")
    orders = [key | {"sort_order": order} for order in ("UP", True, 1.5)]
    for wrong in (b"{", b"[]", {"key": "not base64!"}, {"key": "foo"}, {"key": 1}, *orders):
        status, error = ask(address, "/v3/kv/range", wrong)
        yield wrong, status, error["code"]
    yield ask(address, "/v3/nothing", {})
    yield ask(address, "/v3/kv/range")


def leases(address: str) -> Iterator[Any]:
    for verb in ("grant", "grant", "keepalive", "revoke", "revoke", "timetolive"):
        yield ask(address, f"/v3/lease/{verb}", {"ID": (1 << 62) + 1, "TTL": 600})


def watch(address: str) -> Iterator[Any]:
    with sent(address, "/v3/watch", {"create_request": {"key": b64("w"), "prev_kv": True}}) as connection:
        lines = connection.getresponse()
        yield comparable(lines.readline())
        for verb in ("put", "deleterange"):
            ask(address, f"/v3/kv/{verb}", {"key": b64("w"), "value": b64("v")})
            yield comparable(lines.readline())


def lock(address: str) -> Iterator[Any]:
    name = {"name": b64("door")}
    for number in (10, 11, 12):
        ask(address, "/v3/lease/grant", {"ID": number, "TTL": 600})
    yield ask(address, "/v3/lock/lock", name | {"lease": 99})
    yield ask(address, "/v3/lock/lock", name | {"lease": 10})
    yield ask(address, "/v3/lock/lock", name | {"lease": 10})
    with sent(address, "/v3/lock/lock", name | {"lease": 11}) as impatient:
        wait_for_contenders(address, "door", 2)
        with sent(address, "/v3/lock/lock", name | {"lease": 12}) as patient:
            wait_for_contenders(address, "door", 3)
            impatient.close()
            wait_for_contenders(address, "door", 2)
            yield ask(address, "/v3/lock/unlock", {"key": b64("door/a")})
            yield comparable(patient.getresponse().read())


def election(address: str) -> Iterator[Any]:
    name = {"name": b64("chair")}
    for number in (20, 21):
        ask(address, "/v3/lease/grant", {"ID": number, "TTL": 600})
    yield ask(address, "/v3/election/leader", name)
    yield ask(address, "/v3/election/resign", {})
    yield (won := ask(address, "/v3/election/campaign", name | {"lease": 20, "value": b64("ada")}))
    ada = {"leader": won[1]["leader"], "value": b64("ada again")}
    with sent(address, "/v3/election/observe", name) as observer:
        lines = observer.getresponse()
        yield comparable(lines.readline())
        yield ask(address, "/v3/election/proclaim", ada)
        while (seen := comparable(lines.readline()))["result"]["kv"]["version"] == "1":
            pass  # etcd may send the first value twice
        yield seen
        with sent(address, "/v3/election/campaign", name | {"lease": 21, "value": b64("bob")}) as bob:
            wait_for_contenders(address, "chair", 2)
            yield ask(address, "/v3/election/resign", ada)
            yield comparable(bob.getresponse().read())["leader"]
        yield comparable(lines.readline())
    yield ask(address, "/v3/election/proclaim", ada)
    yield ask(address, "/v3/election/leader", name)


def tokens(address: str) -> Iterator[Any]:
    root = {"name": "root", "password": "secret", "user": "root", "role": "root"}
    for verb in ("user/add", "role/add", "user/grant", "user/get", "enable"):
        yield ask(address, f"/v3/auth/{verb}", root)
    token = ask(address, "/v3/auth/authenticate", root)[1]["token"]
    for headers in ({}, {"Authorization": "wrong.1"}, {"Authorization": token}):
        yield ask(address, "/v3/kv/put", {"key": b64("t")}, **headers)
        yield ask(address, "/v3/lock/unlock", {"key": b64("t")}, **headers)
    yield ask(address, "/v3/maintenance/snapshot", {})[0] == 200
    yield ask(address, "/health")[1]["health"]
    yield ask(address, "/v3/auth/disable", {}, Authorization=token)


@pytest.mark.sample(1)
@pytest.mark.parametrize("session", [keys, leases, watch, lock, election, tokens])
def test_session(both: tuple[str, str], session: Callable[[str], Iterator[Any]]) -> None:
    ours, theirs = (list(session(address)) for address in both)
    assert ours == theirs

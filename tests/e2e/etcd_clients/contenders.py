"""Waits for the clients that contend for an etcd lock or election."""

import base64

from tests.e2e.etcd_clients.programs import ask


def b64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def wait_for_contenders(address: str, name: str, count: int) -> None:
    queue = {"key": b64(f"{name}/"), "range_end": b64(f"{name}0")}
    while int(ask(address, "/v3/kv/range", queue)[1].get("count", 0)) != count:
        pass

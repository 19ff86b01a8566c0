"""Builds and damages the directories of a meta-root."""

from pathlib import Path

from nokv.cluster.metaroot.events import (
    StoreJoined,
)
from nokv.rpc.region import Store


def store(n: int) -> StoreJoined:
    return StoreJoined(Store(n, f"127.0.0.1:{20000 + n}"))


def flip(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 0x40
    path.write_bytes(data)

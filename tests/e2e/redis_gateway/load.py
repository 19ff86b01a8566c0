"""Writers whose work can be checked after a crash."""

import contextlib
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from threading import Event

from tests.support.waiting import until
from tests.unit.gateways.redis.wire import Wire

DB = 5
"""In the test cluster, this database's `a...` keys, its `z...` keys and its members are in three different regions."""
WRITERS = 4


class Load:
    """Each writer numbers its requests. For every number it sends a SET, an MSET and a MULTI of new keys."""

    def __init__(self, name: str) -> None:
        self._name = name
        self.sent: list[str] = []
        self.acknowledged: set[tuple[str, str]] = set()
        self._stop = Event()

    def run(self, port: int, meanwhile: Callable[[], None]) -> None:
        with ThreadPoolExecutor(WRITERS) as pool:
            writers = [pool.submit(self._write, port, number) for number in range(WRITERS)]
            try:
                self.progress()
                meanwhile()
            finally:
                self._stop.set()
            for writer in writers:
                writer.result()

    def progress(self) -> None:
        before = len(self.acknowledged)
        until(lambda: len(self.acknowledged) > before + 60)

    def _write(self, port: int, writer: int) -> None:
        with contextlib.suppress(ConnectionError), Wire(port) as wire:
            wire("SELECT", DB)
            for number in count():
                if self._stop.is_set():
                    return
                self.sent.append(key := f"{self._name}:{writer}:{number}")
                multi = ["MULTI", f"INCR a-count:{key}", f"RPUSH z-list:{key} 1", "EXEC"]
                wire.send(f"SET plain:{key} 1", f"MSET a:{key} 1 z:{key} 1", *multi)
                for name in ("SET", "MSET", *multi):
                    reply = wire.read()
                    if reply in ("+OK", [1, 1]):
                        self.acknowledged.add((name, key))
                    else:
                        assert reply.startswith(("+QUEUED", "-TRYAGAIN", "-INDETERMINATE")), reply

    def check(self, port: int) -> None:
        with Wire(port) as wire:
            wire("SELECT", DB)
            for key in self.sent:
                strings, element = wire.many(
                    f"MGET plain:{key} a:{key} z:{key} a-count:{key}", f"LINDEX z-list:{key} 0"
                )
                for name, found in {"SET": strings[:1], "MSET": strings[1:3], "EXEC": [strings[3], element]}.items():
                    assert set(found) in ({b"1"}, {"$-1"}), f"{name} {key} is there in part: {found}"
                    assert found[0] == b"1" or (name, key) not in self.acknowledged, f"{name} {key} is lost"
            _, _, _, (size, keys) = wire.many("MULTI", "DBSIZE", "KEYS *", "EXEC")
            assert size == len(keys)

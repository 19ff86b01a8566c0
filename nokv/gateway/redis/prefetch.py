"""While a directory's data comes from the disk, the keys of all clients are asked for before any command waits for one.

This is only a hint. It takes the second word of each request for a key, and looks at nothing but the newest bytes.
"""

from __future__ import annotations

import resource
from itertools import islice
from typing import TYPE_CHECKING

from nokv._ext.engine.readahead import read_ahead
from nokv._ext.redis.parser import Parser, ProtocolError
from nokv.gateway.redis.layout import Space

if TYPE_CHECKING:
    from nokv.engine.db import DB

KEYS_MAX = 256
_THIS_THREAD = getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF)


class Prefetcher:
    def __init__(self, db: DB) -> None:
        self._db = db
        self.active = True
        self._gets, self._reads = db.gets, _disk_reads()

    async def watch_disk(self) -> bool:
        """The hints cost time, so they stop when many gets have not needed the disk."""
        reads = _disk_reads()
        if reads > self._reads or self._db.gets > self._gets + 1000:
            self.active, self._gets, self._reads = reads > self._reads, self._db.gets, reads
        return False

    def ask(self, space: Space, data: bytes) -> bool:
        """True if the disk was asked for something."""
        if not data.startswith(b"*"):
            return False
        parser = Parser()
        parser.logged_in = True
        parser.feed(data)
        try:
            rows = [space.heads + words[1] for words in islice(iter(parser.take, None), KEYS_MAX) if len(words) > 1]
        except ProtocolError:  # the bytes begin inside a request, or the client's own parser will report it
            return False
        return read_ahead(self._db, rows) > 0


def _disk_reads() -> int:
    usage = resource.getrusage(_THIS_THREAD)
    return usage.ru_inblock + usage.ru_majflt

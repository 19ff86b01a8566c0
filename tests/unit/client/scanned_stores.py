"""Stores that answer scans, and rows for them."""

import asyncio

from nokv.client.hold import Hold
from nokv.client.routing.deadlines import Deadlines
from nokv.cluster.keyspace import PLAIN, Catalog


class Stores:
    """The part of a backend that scans use. A value is "=" and its key. `scans` has every scan that began."""

    plain = PLAIN
    pacing = None

    def __init__(self, keys, page_size=2):
        self.deadlines = Deadlines(5, lambda _: 0, (), "")
        self.orders_calls = True
        self.unfixed, self.family_names, self.families, self.expiring = {}, {}, Catalog(), {}
        self.keys, self.page_size, self.scans, self.errors = sorted(keys), page_size, [], []
        self.holds = self.lookups = self.pages_sent = 0
        self.answers_at_once, self.first_rows = False, {}

    def keep(self, hold):
        pass

    async def hold(self, deadline):
        self.holds += 1
        return Hold(7)

    async def catalog(self, read_ts, deadline):
        self.lookups += 1
        return self.families

    async def expiries(self, low, high, hold, deadline):
        return {key: at for key, at in self.expiring.items() if low <= key < high}

    def _pairs(self, scan):
        keys = [key for key in self.keys if scan.low <= key and (not scan.high or key < scan.high)]
        return [(key, b"=" + key) for key in keys[:: -1 if scan.reverse else 1][: scan.limit]]

    async def scan_newest(self, scan, deadline, rows_max):
        self.scans.append(scan)
        return self._pairs(scan) if self.answers_at_once else None

    async def pages(self, scan, hold, timeout_s):
        self.scans.append(scan)
        pairs = self._pairs(scan)
        yield []  # the first region has no keys
        for at in range(0, len(pairs), self.page_size):
            await asyncio.sleep(0.001)
            if self.errors:
                raise self.errors.pop()
            self.pages_sent += 1
            yield pairs[at : at + self.page_size]


def numbered(count):
    return [b"%05d" % number for number in range(count)]

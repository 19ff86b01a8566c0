"""A backend for the tests of a transaction's requests."""

import asyncio

from nokv.client import backend as backend_module
from nokv.client.backend import conflict_on
from nokv.client.hold import Hold
from tests.unit.client.scanned_stores import Stores
from tests.unit.client.virtual_time import now


class Backend(Stores):
    """Notes each request in `calls` and each commit in `commits`. The cluster's clock is the event loop's."""

    mode, compares_values, has_priority = "cluster", True, False
    declarations = None
    last_held = backend_module.Backend.last_held
    expiries_of = backend_module.Backend.expiries_of
    renews_timeout = backend_module.Backend.renews_timeout
    wait_for_claims = backend_module.Backend.wait_for_claims

    def __init__(self, data=()):
        self.data, self.calls, self.commits, self.given, self.conflicts = dict(data), [], [], [], []
        super().__init__(self.data)

    def _hold(self, call):
        self.calls.append(call)
        self.given.append(Hold(len(self.given) + 1, round(now() * 1000)))
        return self.given[-1]

    async def begin(self, deadline):
        return self._hold("begin")

    def has_commit_id(self):
        return True

    async def commit_id(self, deadline):
        return self._hold("id"), now()

    async def read_newest(self, keys, deadline):
        self.calls.append("newest")
        await asyncio.sleep(0.001)
        if self.errors:
            raise self.errors.pop()
        return [self.data.get(key) for key in keys]

    async def read_keys(self, keys, read_ts, deadline, follower):
        self.calls.append("follower" if follower else "read")
        return [self.data.get(key) for key in keys]

    async def commit(self, commit, deadline):
        self.commits.append(commit)
        if self.conflicts:
            raise conflict_on(self.conflicts.pop(), "{} was written")

"""Regions whose answers a test scripts, in place of a client's sender, batcher and oracle. It needs no store."""

import asyncio
from collections import Counter, defaultdict
from itertools import pairwise

from nokv._ext.cluster.calls import UNSURE
from nokv.client.hold import Hold
from nokv.client.routing.deadlines import Deadlines
from nokv.client.routing.routes import Route
from nokv.client.routing.sender import Sender
from nokv.client.txn.steps import Steps
from nokv.cluster.mvcc.requests import CommitLocks, RollBack, decode_step, encode_answer
from nokv.cluster.mvcc.steps import Answer, Outcome
from nokv.errors import Indeterminate
from nokv.rpc.region import Peer, Region

LOCKED_AT = 50
"""The timestamp in the answer to a step that the test has not scripted, unless the step has a commit timestamp."""


class ScriptedRegions:
    """The regions meet at `splits`. Each has its own store, unless `one_store` is set. A step takes `delay_s`."""

    everywhere, at = Sender.everywhere, Sender.at

    def __init__(self, *splits, one_store=False):
        self.deadlines, self.stats, self.seen_ts = Deadlines(5, lambda _: 0, (), ""), Counter(), 0
        self.cache = self._locator = self.resolver = self.followers = self
        self.routes = []
        for number, (low, high) in enumerate(pairwise([b"", *splits, b""]), 1):
            peer = Peer(number, 1 if one_store else number)
            region = Region(number, low, high, peers=(peer,))
            self.routes.append(Route(region, peer, {peer.store_id: f"store {peer.store_id}"}))
        self.steps = Steps(self, self, self)
        self.sent, self.kept, self.clock, self.delay_s, self.hurried = [], [], 100, 0.001, 0
        self._script = defaultdict(list)

    def answer(self, kind, key, *answers):
        """Script the next steps of this class that begin with `key`: answers, errors, or coroutine functions."""
        self._script[kind, key] += answers

    def of(self, kind):
        """Return the steps of this class that were sent."""
        return [step for step in self.sent if type(step) is kind]

    # -- the sender ---------------------------------------------------------------------------------------------------
    def find(self, key):
        return next((route for route in self.routes if route.region.contains(key)), None)

    async def partition(self, items, positions, deadline, backoff, before, group_max):
        parts = {}
        for at in positions:
            route = self.find(items[at][0])
            if before is not None:
                route = [one for one in self.routes if not before or one.region.start_key < before][-1]
            parts.setdefault(route.region.region_id, (route, []))[1].append(at)
        return list(parts.values())

    async def clear(self, errors, deadline, read_ts):
        return False

    async def attempt(self, route, commands, *, write, deadline, seen_ts=0):
        assert write
        self.deadlines.left(deadline)  # raises if it has passed
        self.sent.append(step := decode_step(commands, route.region.start_key, route.region.end_key))
        await asyncio.sleep(self.delay_s)
        if script := self._script[type(step), step.mutations[0][0] if step.mutations else None]:
            answer = script.pop(0)
        elif isinstance(step, RollBack):
            answer = Answer(Outcome.ROLLED_BACK)
        else:
            answer = Answer(Outcome.DONE, step.commit_ts if isinstance(step, CommitLocks) else LOCKED_AT)
        if isinstance(answer, Exception):
            raise answer
        return None, encode_answer(await answer() if callable(answer) else answer)

    # -- the batcher --------------------------------------------------------------------------------------------------
    async def _result(self, key, packed, deadline):
        try:
            return (await self.attempt(self.find(key), packed, write=True, deadline=deadline))[1]
        except Indeterminate:
            return UNSURE

    async def send(self, call):
        if call.key_regions:
            return [await self._result(*command, call.deadline) for command in call.command]
        return await self._result(*call.command, call.deadline)

    def submit(self, call, unlocks=False):
        return asyncio.ensure_future(self.send(call))

    piggyback = submit

    def unlock_now(self):
        self.hurried += 1

    # -- the oracle ---------------------------------------------------------------------------------------------------
    async def timestamp(self, deadline, hold_ms):
        self.clock += 1
        return self.clock

    async def hold(self, deadline):
        return Hold(await self.timestamp(deadline, 0))

    def keep(self, hold):
        self.kept.append(hold)

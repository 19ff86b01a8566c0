"""The end of a call that is retried until its deadline, on a simulated clock."""

import random
from types import SimpleNamespace

import pytest

from nokv.client.routing import deadlines as deadlines_module
from nokv.client.routing.deadlines import Deadlines
from nokv.client.routing.locator import Locator
from nokv.client.routing.routes import RouteCache
from nokv.client.txn.oracle import Oracle
from nokv.errors import DeadlineExceeded, KeyLocked, NoKVError, Unavailable


class Refuser(Deadlines):
    """The deadlines of a client whose server gives each attempt the same refusal after `answer_s`."""

    def __init__(self, monkeypatch, seed, answer_s, refusal):
        super().__init__(10, random.Random(seed).randrange, ("server",), "")
        self.time_s, self.answer_s, self.refusal, self.cut_short = 0.0, answer_s, refusal, False
        # A pause advances the simulated clock, so the tests do not depend on the machine's speed.
        monkeypatch.setattr(deadlines_module, "asyncio", SimpleNamespace(sleep=self.sleep))

    def now(self):
        return self.time_s

    async def sleep(self, seconds):
        self.time_s += seconds

    async def attempt(self, left_s):
        self.time_s += min(left_s, self.answer_s)
        self.cut_short = left_s < self.answer_s
        raise DeadlineExceeded("no answer") if self.cut_short else self.refusal


def repeat(server, deadline):
    return server.repeat(lambda: server.attempt(server.left(deadline)), NoKVError, deadline)


def locate(server, deadline):
    control = SimpleNamespace(route=lambda key, left_s: server.attempt(left_s))
    locator = Locator(RouteCache(), control, server, {"route_lookups": 0})
    return locator.partition([(b"k", None)], [0], deadline, server.backoff(), None)


def take_timestamp(server, deadline):
    return Oracle(SimpleNamespace(deadlines=server, control=None))._retried(server.attempt, deadline)


@pytest.mark.parametrize("call", [repeat, locate, take_timestamp])
async def test_a_retry_that_is_cut_short_does_not_hide_the_cause(monkeypatch, call):
    cut_short = 0
    for seed in range(50):
        server = Refuser(monkeypatch, seed, 0.3, Unavailable("the real cause", hint="the remedy"))
        with pytest.raises(DeadlineExceeded, match="the real cause") as caught:
            await call(server, 5.0)
        assert caught.value.hint == "the remedy"
        cut_short += server.cut_short
    assert cut_short


async def test_a_wait_for_a_lock_ends_with_key_locked(monkeypatch):
    for seed in range(50):
        with pytest.raises(KeyLocked):
            await repeat(Refuser(monkeypatch, seed, 0.3, KeyLocked("locked")), 5.0)


async def test_a_retry_has_time_for_the_answer_of_a_quick_server(monkeypatch):
    for seed in range(200):
        server = Refuser(monkeypatch, seed, 0.08, Unavailable("refused"))
        with pytest.raises(DeadlineExceeded, match="refused"):
            await repeat(server, 5.0)
        assert not server.cut_short, seed
        assert 4.5 <= server.time_s <= 5.0, seed

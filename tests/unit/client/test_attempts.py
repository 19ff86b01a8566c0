"""Which attempts of `run` take a timestamp, and how a blocking caller waits between them. No test really waits."""

import asyncio
import contextlib
from types import SimpleNamespace

import pytest

from nokv.api.fair_queue import Ticket
from nokv.client.backend import conflict_on
from nokv.client.txn import attempts
from nokv.client.txn.attempts import Attempts
from nokv.env.waiting import WaitingQueue
from nokv.errors import Conflict
from tests.unit.client.backend import Backend
from tests.unit.client.virtual_time import virtual


class Caller:
    """A blocking call of `run` whose commits lose on `keys`. Each wait in a queue ends the turn that it waits for."""

    def __init__(self, monkeypatch, *keys):
        self.turns, self.keys, self.waits = WaitingQueue(lambda: 0.0), list(keys), []
        monkeypatch.setattr(attempts, "time", SimpleNamespace(sleep=self.waits.append))
        monkeypatch.setattr(self.turns, "wait", self._wait)

    def _wait(self, ticket):
        while not ticket.is_ready:
            self.waits.append("queue")
            self.turns.leave(ticket.blocker)

    def run(self, function=lambda txn: "result"):
        backend = Backend()
        backend.commits_by_value = True
        return Attempts(backend, self.turns, 20, None, None).run(function, self._blocking, asyncio.run)

    def _blocking(self, txn):
        def commit():
            if self.keys:
                txn.lost_on = self.keys.pop(0)
                raise conflict_on(txn.lost_on, "{} was written")

        return contextlib.nullcontext(SimpleNamespace(closed=False, commit=commit, rollback=txn.forget, inner=txn))


def test_the_first_in_a_queue_pauses_ever_longer_up_to_a_limit(monkeypatch):
    caller = Caller(monkeypatch, *[b"k"] * 9)
    assert caller.run() == "result" and not caller.turns.queue.claims.tickets
    assert caller.waits == [0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.1, 0.1]


def test_a_blocking_call_waits_for_the_earlier_calls_and_then_keeps_its_turn(monkeypatch):
    caller = Caller(monkeypatch, b"k", b"k")
    for rank in (-2, -1):
        caller.turns.join(Ticket(rank, [(b"k", b"k\0")]))
    assert caller.run() == "result" and not caller.turns.queue.claims.tickets
    assert caller.waits == ["queue", "queue", 0.001]


def test_a_blocking_call_repeats_an_outdated_attempt_but_not_a_conflict_of_its_function(monkeypatch):
    def function(txn):
        seen.append(txn)
        if len(seen) > 1:
            raise conflict_on(b"k", "the function's own conflict on {}")
        txn.inner.outdated = conflict_on(b"k", "{} has changed")
        return "a result that does not count"

    seen = []
    with pytest.raises(Conflict, match="own conflict"):
        Caller(monkeypatch).run(function)
    assert len(seen) == 2


@virtual
async def test_an_attempt_reads_without_a_timestamp_only_if_it_can_be_checked_by_value_and_repeated():
    for by_value, isolation, attempts_max, calls in (
        (True, None, 2, ["id", "newest"]),
        (True, None, 1, ["begin", "read"]),
        (True, "snapshot", 2, ["begin", "read"]),
        (False, None, 2, ["begin", "read"]),
    ):
        backend = Backend()
        backend.commits_by_value = by_value
        await Attempts(backend, WaitingQueue(lambda: 0.0), attempts_max, None, isolation).run_async(
            lambda txn: txn.get(b"a")
        )
        assert backend.calls == calls

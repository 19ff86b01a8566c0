"""Lets the leader of a counter's region add to it in one step (nokv/cluster/mvcc/addition.py)."""

from collections.abc import Sequence

from nokv._ext.base.batch import EXPIRY_MS_LIMIT
from nokv.api.numeric import Addition, CounterFormat
from nokv.client.arguments import check_step_sizes
from nokv.client.hold import Hold
from nokv.client.routing.attempt import Doubt
from nokv.client.routing.sender import Sender
from nokv.client.txn.oracle import Oracle
from nokv.client.txn.steps import Steps, commit_ts_of, forgotten
from nokv.cluster.mvcc.addition import NUMBER_BYTES_MAX
from nokv.cluster.mvcc.requests import Add
from nokv.cluster.mvcc.steps import Answer, Outcome

_ADDEND_MAX = 10 ** (NUMBER_BYTES_MAX - 1)
_ADDED = (Outcome.DONE, Outcome.COMMITTED)


class Adder:
    """Sends the additions of one client. It belongs to one event loop."""

    def __init__(self, sender: Sender, oracle: Oracle, steps: Steps) -> None:
        self._sender = sender
        self._oracle = oracle
        self._steps = steps

    async def add(
        self, key: bytes, additions: Sequence[Addition], ttl_ms: int | None, deadline: float, declared_ts: int = 0
    ) -> bytes | None:
        """See `Backend.add`."""
        formats = {one.format for one in additions}
        if len(formats) > 1 or None in formats:
            return None
        if not all(type(one.by) in (int, float) and abs(one.by) < _ADDEND_MAX for one in additions):
            return None
        check_step_sizes([(key, None)])
        hold, _ = await self._oracle.commit_id(deadline)
        step = Add(
            hold.timestamp,
            [(key, b" ".join([one.addend for one in additions]))],
            is_int64=CounterFormat.INT64 in formats,
            value_ttl_ms=min(ttl_ms or 0, EXPIRY_MS_LIMIT),
            after_ts=self._sender.seen_ts,
            declared_ts=declared_ts,
        )
        try:
            answer = await self._decide(step, hold, deadline)
        finally:
            hold.released = True
        if answer is None:
            return None
        self._sender.seen_ts = answer.ts
        return answer.lock

    async def _decide(self, step: Add, hold: Hold, deadline: float) -> Answer | None:
        """Return the answer of a step that has added, or None if it never will. Otherwise raise Indeterminate."""
        steps = self._steps
        with Doubt() as doubt:
            answer = await steps.until_answered(step, hold, deadline, doubt)
            if answer.outcome in _ADDED:
                return answer

            # An unanswered attempt may still arrive, and would add a second time if the key then holds a number. The
            # rollback prevents that, or reveals that the attempt has been committed.
            if not doubt.unsure or not commit_ts_of(
                await steps.roll_back(step.first_key(b""), step.start_ts, deadline)
            ):
                return None
            answer = await steps.until_answered(step, hold, deadline, doubt)
        if answer.outcome is not Outcome.COMMITTED:
            raise forgotten()
        return answer

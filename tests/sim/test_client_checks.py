"""The cluster simulators check the invariants of each client's sender after every step."""

import pytest

from nokv.client.routing.batches import Batcher
from tests.sim.cluster.stage import A, play


def test_a_call_that_would_never_be_sent_is_caught(monkeypatch):
    async def script(stage):
        db = await stage.client()
        await db.put(A, b"before the bug")
        monkeypatch.setattr(Batcher, "_flush_soon", lambda self, queue: None)
        await db.put(A, b"left in its queue")

    with pytest.raises(AssertionError, match="a queued call is never sent"):
        play(script)

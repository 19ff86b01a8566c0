"""Sends the steps of transactions to simulated stores."""

from typing import Any

from nokv.cluster.mvcc.requests import (
    StepKind,
    decode_answer,
)
from nokv.cluster.mvcc.steps import Answer
from tests.support.steps import packed_step

from .sim import Sim, SimStore

LONG = b"L" * 3000
START = 1 << 40


def step(kind: StepKind, start_ts: int, *keys: bytes, value: bytes | None = b"v", **more: Any) -> bytes:
    mutations = [(key, value) for key in keys]
    return packed_step(kind, start_ts, mutations, **{"primary": keys[0] if keys else b"", "ttl_ms": 3000} | more)


def do(sim: Sim, kind: StepKind, start_ts: int, *keys: bytes, at: SimStore | None = None, **more: Any) -> Answer:
    results, _ = sim.call(at or sim.leader(), write=True, commands=step(kind, start_ts, *keys, **more))
    return decode_answer(results)

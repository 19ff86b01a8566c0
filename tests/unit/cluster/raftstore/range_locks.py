"""Locks and deletes ranges in simulated stores."""

from typing import Any

from nokv.cluster.mvcc.requests import (
    LockRanges,
    Resolve,
    Step,
    decode_answer,
    encode_step,
)
from nokv.cluster.mvcc.steps import Answer
from tests.unit.cluster.raftstore.steps import START

from .sim import Sim


def send(sim: Sim, step: Step, region_id: int = 1) -> Answer:
    commands = encode_step(step)
    return decode_answer(sim.call(sim.leader(region_id), write=True, commands=commands, region_id=region_id)[0])


def lock(sim: Sim, low: bytes, high: bytes, start_ts: int = START, **more: Any) -> Answer:
    return send(sim, LockRanges(start_ts, [(low, high)], primary=low, lock_ttl_ms=3000, **more))


def delete(sim: Sim, low: bytes, high: bytes, start_ts: int = START, **more: Any) -> int:
    commit_ts = lock(sim, low, high, start_ts, **more).ts
    send(sim, Resolve(start_ts, [], commit_ts=commit_ts))
    return commit_ts

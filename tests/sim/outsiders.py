"""The permanent faults of the liveness modes, which strike the processes outside a healthy core."""

from __future__ import annotations

import random
from collections.abc import Sequence

from tests.sim.control.node import Process
from tests.sim.control.transport import Links

__all__ = ["strike"]

DIRECTIONS = ("in", "out", "both")


def strike(process: Process, links: Links, everybody: Sequence[int], some: Sequence[int], rng: random.Random) -> str:
    """Freeze, kill, slow down or cut off the process for good, and return a description.

    A partial cut affects only links to `some`.
    """
    kind = rng.choice(("frozen", "frozen", "dead", "slow", "cut", "partly cut", "partly cut", "partly cut"))
    if kind == "dead":
        process.kill()
    elif kind == "frozen" and process.life is not None:
        process.life.pause()
    elif kind == "slow":
        _stutter(process, rng.choice((0.3, 1.0, 3.0)), rng)
    elif kind == "cut":
        direction = rng.choice(DIRECTIONS)
        for other in everybody:
            _cut(links, process.node_id, other, direction)
        kind = f"cut ({direction})"
    elif kind == "partly cut":
        others = [other for other in some if other != process.node_id]
        cuts = {other: rng.choice(DIRECTIONS) for other in others if rng.random() < 0.5}
        for other, direction in cuts.items():
            _cut(links, process.node_id, other, direction)
        kind = f"cut from {cuts}"
    return f"{process.name} is {kind}"


def _cut(links: Links, one: int, other: int, direction: str) -> None:
    if one != other and direction != "out":
        links.blocked.add((other, one))
    if one != other and direction != "in":
        links.blocked.add((one, other))


def _stutter(process: Process, pause_s: float, rng: random.Random) -> None:
    """Let the process run only for moments, as on a machine that swaps."""
    life, loop = process.life, process.loop

    def pause() -> None:
        if life is not None and life.alive:
            life.pause()
            loop.world_later(rng.uniform(0.5, 1.0) * pause_s, resume)

    def resume() -> None:
        assert life is not None
        life.resume()
        loop.world_later(rng.uniform(0.005, 0.05), pause)

    pause()

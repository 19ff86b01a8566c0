"""The permanent faults of the liveness modes, which strike the processes outside a healthy core."""

import random
from collections.abc import Sequence

from tests.sim.control.node import Process
from tests.sim.control.transport import Links

DIRECTIONS = ("in", "out", "both")


def strike(
    process: Process, links: Links, everybody: Sequence[int], some: Sequence[Sequence[int]], rng: random.Random
) -> str:
    """Freeze, kill, slow down or cut off the process for good, and return a description.

    A partial cut affects only links to `some`, which are groups of processes that are cut together.
    """
    kind = rng.choice(("frozen", "frozen", "dead", "slow", "cut", "partly cut", "partly cut", "partly cut"))
    if kind == "dead":
        process.kill()
    elif kind == "frozen" and process.life is not None:
        process.life.pause()
    elif kind == "slow":
        stutter(process, rng.choice((0.3, 1.0, 3.0)), rng)
    elif kind == "cut":
        direction = rng.choice(DIRECTIONS)
        for other in everybody:
            cut(links, process.node_id, other, direction)
        kind = f"cut ({direction})"
    elif kind == "partly cut":
        groups = [(group, rng.choice(DIRECTIONS)) for group in some if rng.random() < 0.5]
        cuts = {other: direction for group, direction in groups for other in group if other != process.node_id}
        for other, direction in cuts.items():
            cut(links, process.node_id, other, direction)
        kind = f"cut from {cuts}"
    return f"{process.name} is {kind}"


def cut(links: Links, one: int, other: int, direction: str) -> None:
    """Block the messages that go in to `one` from `other`, out of it, or both ways."""
    if one != other and direction != "out":
        links.blocked.add((other, one))
    if one != other and direction != "in":
        links.blocked.add((one, other))


def stutter(process: Process, pause_s: float, rng: random.Random) -> None:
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

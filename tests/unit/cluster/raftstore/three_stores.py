"""Three simulated stores with a region to split."""

from .sim import Sim

PLAIN = {b"key-%04d" % i: b"value-%d" % i for i in range(200)}
MIDDLE = b"key-0100"


def three(sim: Sim) -> None:
    sim.seed(PLAIN)
    for store_id in (2, 3):
        sim.empty(store_id)
        sim.expand(store_id, store_id * 100 + 1)

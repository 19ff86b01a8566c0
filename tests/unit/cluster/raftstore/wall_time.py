"""Sets the time of day of simulated stores."""

from .sim import Sim

START_MS = 1 << 40


def tell_time(sim: Sim, now_ms: int) -> None:
    """Give every store the timestamp that a heartbeat response from the coordinator would carry."""
    for store in sim.stores.values():
        if store.alive:
            store.store.timestamps.heard(now_ms << 18, store.store.runtime.now_ns())

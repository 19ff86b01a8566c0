"""Collects the old versions of a simulated store, and lists what is left."""

from nokv.cluster.mvcc import FAMILY_WRITE

from .sim import Sim, SimStore


def records(store: SimStore, name: str = FAMILY_WRITE) -> int:
    return sum(1 for _ in store.db.family(name).scan())


def collect(sim: Sim, safe_point: int) -> None:
    for store in sim.stores.values():
        store.store.timestamps.safe_point = safe_point
    sim.loop.run_for(5.0)

"""Random faults for simulated stores."""

import random
from contextlib import suppress

from nokv.errors import PreconditionFailed
from tests.unit.cluster.raftstore.sim import Sim


def fault(sim: Sim, rng: random.Random) -> None:
    alive = [s for s in sim.stores.values() if s.alive]
    dead = [s for s in sim.stores.values() if not s.alive]
    choice = rng.randrange(20)
    if choice == 0 and len(alive) == 3:
        rng.choice(alive).crash()
    elif choice in (1, 2) and dead:
        dead[0].start()
    elif choice == 3:
        lonely = rng.choice([1, 2, 3])
        sim.network.partition([lonely], [n for n in (1, 2, 3) if n != lonely])
    elif choice in (4, 5):
        sim.network.heal()
    elif choice in (6, 7):
        store = rng.choice(alive)
        store.db.flush()
        store.store.cut_logs()
    elif choice == 8:
        leader = next((s for s in alive if s.hosts() and s.peer().is_leader), None)
        if leader is not None:
            with suppress(PreconditionFailed):  # the target is down
                leader.store.topology.transfer_leader(1, rng.choice(leader.peer().applied.conf_state.voters))
    elif choice == 9 and len(alive) == 3:
        rng.choice(alive).restart()

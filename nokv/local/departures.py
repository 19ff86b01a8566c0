"""Lets a local cluster follow its members: a meta-root or a store that has been removed is not started again.

The rooted log is the only record of a removal, because any command may have made it, by any address. The processes stay
in cluster.json, so that their ids and directories are never given to new ones.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress

from nokv.admin.core.admin import FAILOVER_S, Admin
from nokv.admin.core.system import connect_admin
from nokv.errors import NoKVError, Unavailable
from nokv.local.cluster import LocalCluster
from nokv.local.ports import Process
from nokv.rpc.region import StoreState
from nokv.rpc.tls import load_tls


async def departed(admin: Admin, meta_roots: Sequence[Process]) -> set[str]:
    """Return the names of the processes that have left the cluster, as far as its running meta-roots know."""
    states = []
    for record in meta_roots:
        if record.is_running:
            with suppress(NoKVError):
                states.append(await admin.root(record.address, FAILOVER_S).snapshot(linearizable=False))
    if not states:
        return set()
    state = max(states, key=lambda known: known.last.revision)
    # A removed meta-root keeps its entry, without an address.
    roots = {f"meta-root-{number}" for number, root in state.roots.items() if not root.address}
    return roots | {f"store-{number}" for number, store in state.stores.items() if store.state is StoreState.TOMBSTONE}


def start_members(cluster: LocalCluster, say: Callable[[str], None]) -> None:
    """Start the stopped processes of a locked cluster. A process that exits because it was removed is skipped."""
    left: set[str] = set()
    while True:
        try:
            return cluster.start_all(without=left)
        except Unavailable:
            # A removed meta-root may exit before the others are ready to say that it was removed, so wait for them.
            roots = cluster.role("meta-root")
            for record in roots:
                if record.is_running and any(root.state == "dead" for root in roots):
                    with suppress(Unavailable):
                        cluster.wait_ready([record.name])
            more = (
                connect_admin(tls=load_tls(cluster.client_tls_dir)).run(departed, roots)
                & {record.name for record in cluster.records}
            ) - left
            if not more:  # The failure has another cause.
                raise
        left |= more
        for name in sorted(more):
            say(f"{name} has been removed from the cluster, and stays stopped")
            cluster.stop(name)

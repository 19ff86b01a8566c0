"""Starts a new local cluster, and creates region 1 with its replicas."""

from collections.abc import Callable
from functools import partial

import nokv
from nokv.admin.core.admin import Admin
from nokv.admin.core.system import connect_admin
from nokv.admin.promotion.expand import expand
from nokv.admin.promotion.init import init
from nokv.admin.promotion.rollout import Target
from nokv.env.files import OsFiles
from nokv.local.cluster import START_ORDER, LocalCluster
from nokv.local.readiness import check_joined
from nokv.rpc.tls import load_tls


def first_start(
    cluster: LocalCluster,
    members: list[tuple[int, int]],
    *,
    seeded: bool = False,
    say: Callable[[str], None] = lambda _line: None,
) -> None:
    """Start the processes of `cluster`, and replicate region 1 to `members`, a list of (store id, peer id).

    The first member's store starts with one empty region that covers all keys. If `seeded` is true, its directory has
    been promoted already and is used as it is. On return every store has joined the cluster.
    """
    # 1. A cluster always grows from a promoted directory, so promote an empty one if there is no seed.
    if members and not seeded:
        store, peer = members[0]
        workdir = cluster.get(f"store-{store}").workdir
        OsFiles().makedirs(workdir)  # `open` creates no directory in a cluster's folder.
        nokv.open(workdir).close()
        init(workdir, store_id=store, region_id=1, peer_id=peer)

    # 2. Start the processes, role by role.
    with cluster.launching():
        for role in START_ORDER:
            names = [record.name for record in cluster.role(role)]
            if names:
                say(f"starting {', '.join(names)}")
            for name in names:
                cluster.start(name, wait=False)
            cluster.wait_ready(names)
    admin = connect_admin(tls=load_tls(cluster.client_tls_dir), wait_s=60.0, poll_s=0.05)
    admin.run(_replicate, cluster, members, say)


async def _replicate(
    admin: Admin, cluster: LocalCluster, members: list[tuple[int, int]], say: Callable[[str], None]
) -> None:
    """Wait until all stores have joined, and add the other replicas of region 1."""
    for record in cluster.role("store"):
        await admin.until(partial(check_joined, admin, record.name, record.address))
    if len(members) > 1:
        say(f"expanding region 1 to {len(members)} replicas")
        first, *targets = (Target(store, peer, cluster.get(f"store-{store}").address) for store, peer in members)
        await expand(admin, first.address, 1, targets, command="nokv migrate expand")

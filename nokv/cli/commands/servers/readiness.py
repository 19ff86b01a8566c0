"""The page /readyz of a coordinator, which applies the judgement of `nokv cluster status`.

The plain page counts only the problems of this coordinator. If it counted those of the whole cluster, one stopped store
would make every coordinator unready, and a rolling restart could not go on. /readyz?cluster counts them all.
"""

import asyncio
from typing import TYPE_CHECKING

from nokv.errors import NoKVError
from nokv.rpc.region import StoreState

if TYPE_CHECKING:
    from nokv.cli.commands.servers.upgrading import UpgradingCoordinator
    from nokv.cluster.control import Reach
    from nokv.rpc.tls import Tls
    from nokv.server.metrics import Page


async def coordinator_readiness(server: UpgradingCoordinator, tls: Tls | None, query: str) -> Page:
    """Return status 200, or 503 and one line for each problem."""
    if query == "cluster":
        problems = await asyncio.to_thread(_cluster_problems, server.address, tls)
    else:
        problems = await _own_problems(server, tls)
    text = "".join(f"{line}\n" for line in problems or ["ok"])
    return 503 if problems else 200, "text/plain", text.encode()


async def _own_problems(server: UpgradingCoordinator, tls: Tls | None) -> list[str]:
    """Return the reason why this coordinator cannot serve, or an empty list."""
    assert server.node is not None
    # `truth` is the metadata from the meta-root, and `reach` says how many of the stores reach this coordinator.
    truth, reach = server.node.view.truth, server.node.campaign.fitness.reach
    if server.obstacle is not None:
        return [server.obstacle]
    if truth.lease is None:
        return ["no coordinator holds the lease"]
    stores = {key: store.address for key, store in truth.stores.items() if store.state is not StoreState.TOMBSTONE}
    if not stores or reach.is_whole:
        return []
    return await asyncio.to_thread(_reach_problems, server.address, reach, stores, tls)


def _reach_problems(address: str, reach: Reach, stores: dict[int, str], tls: Tls | None) -> list[str]:
    """Return the problem of a coordinator that stores do not reach. It has none while no store runs, as at a start."""
    from nokv.admin.core.system import connect_admin
    from nokv.admin.maintenance.facts import any_store_runs
    from nokv.admin.maintenance.health import reach_problem

    return [reach_problem(address, reach)] if connect_admin(tls=tls).run(any_store_runs, stores) else []


def _cluster_problems(address: str, tls: Tls | None) -> list[str]:
    """Return the problems of the whole cluster, as the coordinator at `address` sees it. This blocks."""
    from nokv.admin.core.system import connect_admin
    from nokv.admin.maintenance import views

    try:
        return connect_admin([address], tls).run(views.cluster)["problems"]
    except NoKVError as error:
        return [str(error)]

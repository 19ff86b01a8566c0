"""Traces one get through a cluster, from the route lookup to the data block, and times each step."""

from contextlib import suppress

from nokv.admin.core.admin import Admin, NotYet
from nokv.cluster.clients.coordinator import CoordinatorCalls
from nokv.engine.tools.explain import ExplainedStep
from nokv.errors import DeadlineExceeded, NotLeader, RetryError, Unavailable
from nokv.pb.coordinator_pb2 import Route


async def explain_get(admin: Admin, key: bytes) -> tuple[list[ExplainedStep], int | None]:
    """Return the steps of a get, and the value's size or None. Like a client, it retries during an election."""
    began = _now_ns(admin)
    causes: list[str] = []  # the error of each attempt that has failed

    async def attempt() -> tuple[list[ExplainedStep], int | None]:
        """Trace the get once. Raises NotYet if another attempt may succeed."""
        steps = [ExplainedStep("retries", _now_ns(admin) - began, causes[-1])] if causes else []
        route = await _route(admin, key, steps)
        try:
            return steps, await _ask_leader(admin, route, key, steps)
        except RetryError as error:
            causes.append(str(error))
            raise NotYet(str(error)) from error

    # The first attempt runs outside the wait, so that it raises at once if no coordinator answers.
    with suppress(NotYet):
        return await attempt()
    try:
        return await admin.until(attempt, poll_s=0.1)
    except DeadlineExceeded as error:
        raise DeadlineExceeded(str(error), hint=f"nokv status --db {admin.coordinators[0]}") from None


def _now_ns(admin: Admin) -> int:
    return round(admin.now_s() * 1e9)


async def _route(admin: Admin, key: bytes, steps: list[ExplainedStep]) -> Route:
    """Ask a coordinator for the route of `key`, and append that step to `steps`."""

    async def ask(coordinator: CoordinatorCalls) -> Route:
        routes = (await coordinator.routes_message(key, 1)).routes
        if not routes:
            raise Unavailable("no region serves this key yet")
        detail = f"region {routes[0].region.region_id}, says {coordinator.coordinators[0]}"
        steps.append(ExplainedStep("route", _now_ns(admin) - began, detail))
        return routes[0]

    began = _now_ns(admin)
    return await admin.ask_coordinators(ask)


async def _ask_leader(admin: Admin, route: Route, key: bytes, steps: list[ExplainedStep]) -> int | None:
    """Find the leader and let it trace the get. Append the steps to `steps`, and return the value's size or None."""
    region_id = route.region.region_id
    # The store that the route names as the leader is asked first.
    for store in sorted(route.stores, key=lambda store: store.store_id != route.leader.store_id):
        name = f"store {store.store_id}"
        began = _now_ns(admin)
        client = admin.store(store.address)
        # 1. Skip the store unless it leads.
        try:
            status = await client.region_status(region_id)
        except Unavailable:
            steps.append(ExplainedStep("leader", _now_ns(admin) - began, f"{name} does not answer"))
            continue
        if not status.is_leader:
            steps.append(ExplainedStep("leader", _now_ns(admin) - began, f"{name} does not lead"))
            continue

        # 2. Let it trace the get. The time that it does not account for was spent on the network.
        asked = _now_ns(admin)
        answer = await client.explain_get(region_id, key)
        network_ns = max(_now_ns(admin) - asked - answer.elapsed_ns, 0)

        steps.append(ExplainedStep("leader", asked - began, f"{name} at {store.address}, term {status.term}"))
        steps.append(ExplainedStep("network", network_ns, "to the store and back"))
        steps += [ExplainedStep(step.name, step.elapsed_ns, step.detail) for step in answer.steps]
        return answer.value_bytes if answer.found else None
    raise NotLeader(f"region {region_id} has no leader")

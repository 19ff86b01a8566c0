"""Traces one get through a cluster, from the route lookup to the data block, and times each step."""

from __future__ import annotations

from contextlib import suppress
from time import perf_counter_ns

from nokv.admin.maintenance.leader import NotYet, Waiter
from nokv.cluster.clients.blocking import AdminClient, CoordinatorAdmin, ask_coordinators
from nokv.engine.tools.explain import ExplainedStep
from nokv.errors import DeadlineExceeded, NotLeader, RetryError, Unavailable
from nokv.pb.coordinator_pb2 import Route
from nokv.rpc.tls import Tls

__all__ = ["explain_get"]


def explain_get(
    coordinators: list[str], key: bytes, tls: Tls | None, timeout_s: float
) -> tuple[list[ExplainedStep], int | None]:
    """Return the steps of a get, and the value's size or None. Like a client, it retries during an election."""
    began = perf_counter_ns()
    causes: list[str] = []  # the error of each attempt that has failed

    def attempt() -> tuple[list[ExplainedStep], int | None]:
        """Trace the get once. Raises NotYet if another attempt may succeed."""
        steps = [ExplainedStep("retries", perf_counter_ns() - began, causes[-1])] if causes else []
        route = _route(coordinators, key, tls, steps)
        try:
            return steps, _ask_leader(route, key, tls, steps)
        except RetryError as error:
            causes.append(str(error))
            raise NotYet(str(error)) from error

    # The first attempt runs outside the Waiter, so that it raises at once if no coordinator answers.
    with suppress(NotYet):
        return attempt()
    try:
        return Waiter(timeout_s, poll_interval_s=0.1).poll(attempt)
    except DeadlineExceeded as error:
        raise DeadlineExceeded(str(error), hint=f"nokv status --db {coordinators[0]}") from None


def _route(coordinators: list[str], key: bytes, tls: Tls | None, steps: list[ExplainedStep]) -> Route:
    """Ask a coordinator for the route of `key`, and append that step to `steps`."""

    def ask(coordinator: CoordinatorAdmin) -> Route:
        routes = coordinator.routes(key, 1).routes
        if not routes:
            raise Unavailable("no region serves this key yet")
        detail = f"region {routes[0].region.region_id}, says {coordinator.address}"
        steps.append(ExplainedStep("route", perf_counter_ns() - began, detail))
        return routes[0]

    began = perf_counter_ns()
    return ask_coordinators(coordinators, ask, tls)


def _ask_leader(route: Route, key: bytes, tls: Tls | None, steps: list[ExplainedStep]) -> int | None:
    """Find the leader and let it trace the get. Append the steps to `steps`, and return the value's size or None."""
    region_id = route.region.region_id
    # The store that the route names as the leader is asked first.
    for store in sorted(route.stores, key=lambda store: store.store_id != route.leader.store_id):
        name = f"store {store.store_id}"
        began = perf_counter_ns()
        with AdminClient(store.address, tls=tls) as admin:
            # 1. Skip the store unless it leads.
            try:
                status = admin.region_status(region_id)
            except Unavailable:
                steps.append(ExplainedStep("leader", perf_counter_ns() - began, f"{name} does not answer"))
                continue
            if not status.is_leader:
                steps.append(ExplainedStep("leader", perf_counter_ns() - began, f"{name} does not lead"))
                continue

            # 2. Let it trace the get. The time that it does not account for was spent on the network.
            asked = perf_counter_ns()
            answer = admin.explain_get(region_id, key)
            network_ns = max(perf_counter_ns() - asked - answer.elapsed_ns, 0)

        steps.append(ExplainedStep("leader", asked - began, f"{name} at {store.address}, term {status.term}"))
        steps.append(ExplainedStep("network", network_ns, "to the store and back"))
        steps += [ExplainedStep(step.name, step.elapsed_ns, step.detail) for step in answer.steps]
        return answer.value_bytes if answer.found else None
    raise NotLeader(f"region {region_id} has no leader")

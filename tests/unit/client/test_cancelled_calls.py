"""A client of a simulated cluster works after each of its calls was cancelled, at each suspension point."""

from functools import partial

import pytest

from tests.sim.cluster.stage import play
from tests.unit.aio.cancellation import (
    CLUSTER_CASES,
    at_each_point,
    handle_close,
    methods_without_a_case,
    run_cases,
)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("kind", ["store", "others"])
def test_a_client_works_after_each_cancellation(kind):
    async def script(stage):
        cases = {name: case for name, case in CLUSTER_CASES.items() if name.startswith("store.") == (kind == "store")}
        await run_cases(await stage.client(), cases)

    play(script, limit_s=180)  # `declare` alone has about 60 points, and each is tried twice.


@pytest.mark.long(ci=True)
def test_a_cancelled_close_of_a_client_can_be_repeated():
    async def script(stage):
        await at_each_point(partial(handle_close, lambda _: stage.client(), None), stage.client)

    play(script)


def test_every_coroutine_method_has_a_case():
    async def script(stage):
        return await methods_without_a_case(await stage.client(), CLUSTER_CASES)

    parts_of_others = {
        "scan.aclose",
        "snapshot.open",
        "transaction.begin",
        "transaction.keyspace",
        "iterator.load_expiries",
    }
    for_the_grpc_server = {"transaction.stored_expiries", "transaction.stored_versions"}
    assert play(script) <= {"store.close", *parts_of_others, *for_the_grpc_server}

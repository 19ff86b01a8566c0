"""A busy client gets its timestamps on a stream. These tests run real coordinators in virtual time."""

import asyncio

import pytest

from nokv.client.routing.timestamp_stream import IDLE_S
from nokv.cluster.coordinator.service import CoordinatorService
from nokv.errors import Unavailable
from nokv.rpc.http2.status import RpcError, StatusCode
from tests.sim.cluster.stage import A, play


async def busy_client(stage):
    """Return the connection of a new client to the coordinators, and its open stream."""
    control = (await stage.client()).backend.sender.control
    for _ in range(2):
        await control.timestamps(1, 5, 1)
    (stream,) = control._streams.values()
    return control, stream


async def only_a_busy_client_has_a_stream(stage, calls):
    control, stream = await busy_client(stage)
    calls.clear()
    for _ in range(4):
        await asyncio.sleep(IDLE_S * 0.75)
        first, second, third = await asyncio.gather(*(control.timestamps(count, 5, 1) for count in (9000, 1, 50)))
        assert first + 9000 <= second < third
    assert not calls
    await asyncio.sleep(2 * IDLE_S)
    assert stream._reader.done()
    assert await control.timestamps(1, 5, 1) > third and len(calls) == 1


async def a_late_answer_goes_to_no_other_request(stage, calls):
    control, _ = await busy_client(stage)
    other, _ = await busy_client(stage)
    now_s = asyncio.get_running_loop().time
    sent_s = now_s()
    stage.sim.links.delay = lambda: 0.001 if now_s() == sent_s else 0.1  # The request is quick, and its answer slow.
    with pytest.raises(Unavailable, match="deadline"):
        await control.timestamps(1, 0.02, 1)
    stage.sim.links.delay = lambda: 0.001
    between = await other.timestamps(1, 5, 1)
    assert await control.timestamps(1, 5, 1) > between


async def calls_repeat_the_requests_of_a_broken_stream(stage, calls):
    control, stream = await busy_client(stage)
    calls.clear()
    stage.sim.links.delay = lambda: 0.01
    asyncio.get_running_loop().call_later(0.005, stream._call.fail, RpcError(StatusCode.UNAVAILABLE, "reset"))
    assert len(set(await asyncio.gather(*(control.timestamps(1, 5, 1) for _ in range(3))))) == 3
    await control.timestamps(1, 5, 1)
    assert len(calls) == 3
    (stream,) = control._streams.values()
    await control.close()
    assert stream._reader.done()


async def a_request_ends_write_leases(stage, calls):
    writer, gate = await stage.client(), stage.leader().node.store.timestamps.gate
    await asyncio.sleep(6)  # A successor grants no lease in its first seconds.
    control, _ = await busy_client(stage)
    calls.clear()
    while gate.ticket():
        await writer.put(A, b"")
    await control.timestamps(1, 5, 1)
    assert gate.ticket() and not calls


async def its_timestamps_are_held(stage, calls):
    control, _ = await busy_client(stage)
    held = await control.timestamps(1, 5, 60_000)
    await asyncio.sleep(18)
    assert await control.renew(held, 1, 5)
    assert not await control.renew(1, 1, 5)


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "script",
    [
        only_a_busy_client_has_a_stream,
        a_late_answer_goes_to_no_other_request,
        calls_repeat_the_requests_of_a_broken_stream,
        a_request_ends_write_leases,
        its_timestamps_are_held,
    ],
)
def test_on_a_cluster(script, monkeypatch):
    calls, answer = [], CoordinatorService.GetTimestamp

    async def counted(self, request, context):
        calls.append(request)
        return await answer(self, request, context)

    monkeypatch.setattr(CoordinatorService, "GetTimestamp", counted)
    play(lambda stage: script(stage, calls))

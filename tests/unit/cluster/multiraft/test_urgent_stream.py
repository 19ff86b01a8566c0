"""Heartbeats, votes and responses are not queued behind entries."""

from nokv.cluster.multiraft.endpoint import TransportOptions
from nokv.cluster.raft.types import MessageType
from tests.unit.cluster.multiraft.transports import append, heartbeat, processes


async def test_a_heartbeat_passes_a_queue_of_entries() -> None:
    async with processes(options=TransportOptions(batch_bytes_max=1 << 20)) as (one, two):
        count = 40
        for number in range(count):
            one.transport.send(2, [append(number, 1 << 20)])
        one.transport.send(2, [heartbeat(5), append(count)])
        await two.sink.until(lambda: len(two.sink.received) == count + 2)
        kinds = [message.type for _, (_, message) in two.sink.received]
        assert kinds.index(MessageType.HEARTBEAT) < count // 2
        appends = [message.index for _, (_, message) in two.sink.received if message.type is MessageType.APP]
        assert appends == list(range(count + 1))  # in order, including the one sent with the heartbeat
        assert one.transport.stats()["dropped_messages"] == 0

"""The compiled codec of the data path agrees with the generated protobuf classes, for every field that they have."""

import random
from typing import Any

import pytest

from nokv._ext.cluster import protowire
from nokv.errors import Corruption
from nokv.pb import kv_pb2, raft_pb2

UNKNOWN_FIELDS = b"\x78\x01" + b"\x79" + bytes(8) + b"\x7a\x02ab" + b"\x7d" + bytes(4) + b"\xf8\x7f\x00"


def filled(message: Any, rng: random.Random, share: float) -> Any:
    """Give this share of the message's fields a random value."""
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if field.name == "error":
            if rng.random() < share:
                value.kind, value.message = kv_pb2.REGION_ERROR_BUSY, "busy"
        elif field.message_type is not None and hasattr(value, "add"):
            for _ in range(rng.randrange(1, 4)):
                filled(value.add(), rng, share)
        elif field.message_type is not None:
            value.SetInParent()
            filled(value, rng, share)
        elif rng.random() >= share:
            continue
        elif hasattr(value, "extend"):
            value.extend(rng.getrandbits(rng.randrange(65)) for _ in range(rng.randrange(1, 200)))
        elif field.type == field.TYPE_BYTES:
            setattr(message, field.name, rng.randbytes(rng.choice((1, 127, 128, 20_000))))
        else:
            bits = {field.TYPE_BOOL: 1, field.TYPE_UINT32: 32, field.TYPE_UINT64: 64}[field.type]
            setattr(message, field.name, rng.getrandbits(rng.randrange(bits) + 1) | 1)
    return message


def assert_same(ours: Any, message: Any) -> None:
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if field.name == "error":
            assert ours.error == value.SerializeToString()
        elif field.message_type is not None:
            assert_same(ours, value)
        elif field.name == "read_ts" and isinstance(message, kv_pb2.RegionCommands):
            assert (ours.read_ts, ours.seen_ts) == ((0, value) if message.write else (value, 0))
        elif field.name == "read_ts":
            assert ours.resume_ts == value
        elif field.name == "passing":
            assert (ours.passing, ours.rank) == (((), min(value, default=0)) if message.write else (tuple(value), 0))
        else:
            assert getattr(ours, field.name) == (tuple(value) if hasattr(value, "extend") else value), field.name


@pytest.mark.parametrize("share", [0.0, 0.3, 0.7, 1.0])
def test_both_codecs_read_what_the_other_writes(share: float) -> None:
    rng = random.Random(share)
    for _ in range(10):
        request = filled(kv_pb2.KvBatchRequest(), rng, share)
        for group in request.groups:
            if group.write and group.passing:
                group.passing[:] = [group.passing[0] | 1]  # A write has only its rank there.
        groups, dropped = protowire.decode_request(request.SerializeToString())
        for ours, theirs in zip(groups, request.groups, strict=True):
            assert_same(ours, theirs)
        assert kv_pb2.KvBatchRequest.FromString(protowire.encode_request(groups, tuple(dropped))) == request

        response = filled(kv_pb2.KvBatchResponse(), rng, share)
        replies = protowire.decode_response(response.SerializeToString())
        for ours, theirs in zip(replies, response.replies, strict=True):
            assert_same(ours, theirs)
        assert kv_pb2.KvBatchResponse.FromString(protowire.encode_response(replies)) == response

        batch = filled(raft_pb2.RaftBatch(), rng, share)
        fields = protowire.decode_raft_batch(batch.SerializeToString())
        assert fields == (batch.from_node, batch.to_node, batch.payload)
        assert raft_pb2.RaftBatch.FromString(protowire.encode_raft_batch(*fields)) == batch


def test_unknown_fields_are_skipped_and_repeated_ones_need_not_be_packed() -> None:
    group = b"\x08\x07" + UNKNOWN_FIELDS + b"\x50\x01\x52\x02\x02\x03\x50\x04"
    data = UNKNOWN_FIELDS + b"\x0a" + bytes([len(group)]) + group + b"\x10\x05\x10\x06"
    (ours,), dropped = protowire.decode_request(data)
    assert (ours.request_id, ours.passing, dropped) == (7, (1, 2, 3, 4), [5, 6])
    assert_same(ours, kv_pb2.KvBatchRequest.FromString(data).groups[0])


@pytest.mark.parametrize("data", [b"\x0a", b"\x0a\x02\x08", b"\x00\x00", b"\x0f", b"\x79\x00", b"\x08" + b"\xff" * 10])
@pytest.mark.parametrize("decode", [protowire.decode_request, protowire.decode_response, protowire.decode_raft_batch])
def test_malformed_messages_are_refused(decode: Any, data: bytes) -> None:
    with pytest.raises(Corruption):
        decode(data)


@pytest.mark.parametrize(
    ("write", "name", "value"),
    [(True, "read_ts", 5), (True, "passing", (5,)), (False, "seen_ts", 5), (False, "rank", 5)],
)
def test_a_field_of_the_other_kind_of_request_is_refused(write: bool, name: str, value: object) -> None:
    group = protowire.RegionCommands(b"")
    group.write = write
    setattr(group, name, value)
    with pytest.raises(ValueError, match=name):
        protowire.encode_request([group])


def test_wrong_values_are_refused() -> None:
    for name, value in (("commands", None), ("passing", None), ("passing", ("1",)), ("key_regions", (-1,))):
        group = protowire.RegionCommands(b"")
        setattr(group, name, value)
        with pytest.raises((TypeError, OverflowError)):
            protowire.encode_request([group])
    for item in (None, b""):
        with pytest.raises(TypeError):
            protowire.encode_request([item])
        with pytest.raises(TypeError):
            protowire.encode_response([item])

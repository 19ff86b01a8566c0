"""The compiled encoders of the etcd server, against the protobuf library."""

import random

import pytest

from nokv._ext.cluster.etcdwire import change_of, key_value, nested, number, pop_key_values
from nokv.errors import Corruption
from nokv.gateways.etcd.core.keyspace import HEAD, RECORD
from nokv.pb import etcd_pb2 as pb


def stored(rng: random.Random, count: int):
    """Return random keys as messages, with their heads and records."""
    kvs, heads, records = [], [], {}
    for sub in range(count):
        created, modified, version = (rng.getrandbits(rng.choice([1, 7, 14, 35, 62])) + 1 for _ in range(3))
        key, value = rng.randbytes(rng.choice([1, 127, 128, 300])), rng.randbytes(rng.choice([0, 1, 128, 20_000]))
        lease = rng.choice([0, 1, -1, -(1 << 63), (1 << 63) - 1])
        numbers = {"create_revision": created, "mod_revision": modified, "version": version, "lease": lease}
        kvs.append(pb.KeyValue(key=key, value=value, **numbers))
        heads.append((b"k" + key, head := HEAD.pack(modified, sub, created, version, lease)))
        records[b"r" + head[:12]] = RECORD.pack(bytes(12), created, version, lease, len(key)) + key + value
    return kvs, heads, records


def test_rows_become_what_the_library_encodes() -> None:
    kvs, heads, records = stored(random.Random(1), 300)
    for sub, (kv, row) in enumerate(zip(kvs, records.items(), strict=True)):
        numbers = kv.create_revision, kv.mod_revision, kv.version, kv.lease
        assert key_value(kv.key, *numbers, kv.value) == kv.SerializeToString()
        assert change_of(*row) == (numbers[1], sub, kv.key, False, kv.value, numbers[0], *numbers[2:])
        assert number(3, kv.lease) + nested(1, kv.key) == b"".join(
            part.SerializeToString() for part in (pb.PutRequest(lease=kv.lease), pb.PutRequest(key=kv.key))
        )
    assert pop_key_values(2, heads[::-1], records.get, 300, 1 << 30) == pb.RangeResponse(kvs=kvs).SerializeToString()
    for kv in kvs:
        kv.ClearField("value")
    assert pop_key_values(2, heads[::-1], None, 300, 1 << 30) == pb.RangeResponse(kvs=kvs).SerializeToString()


def test_a_piece_ends_at_either_limit() -> None:
    _, heads, records = stored(random.Random(2), 20)
    assert len(pb.RangeResponse.FromString(pop_key_values(2, heads, records.get, 5, 1 << 30)).kvs) == 5
    assert len(pb.RangeResponse.FromString(pop_key_values(2, heads, records.get, 5, 1)).kvs) == 1
    assert len(heads) == 14


def test_short_rows_are_refused() -> None:
    _, ((row_key, head),), records = stored(random.Random(3), 1)
    ((position, record),) = records.items()
    for size in range(RECORD.size + len(row_key) - 1):
        with pytest.raises(Corruption):
            pop_key_values(2, [(row_key, head)], {position: record[:size]}.get, 1, 1)
        with pytest.raises(Corruption):
            change_of(position, record[:size])
    for pair in ((row_key, head[:-1]), (b"", head), (row_key, bytes(36))):
        with pytest.raises(Corruption):
            pop_key_values(2, [pair], records.get, 1, 1)
    with pytest.raises(Corruption):
        change_of(position[:-1], record)

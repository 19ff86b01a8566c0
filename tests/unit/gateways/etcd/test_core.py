"""The state machine on a real engine: what a comparison with etcd cannot show."""

import random
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from nokv._ext.cluster.etcdrows import add_deletions
from nokv.cluster.raft.types import Entry
from nokv.errors import Corruption
from nokv.gateways.etcd.core import watches as limits
from nokv.gateways.etcd.core.auth import TOKEN_IDLE_S, Tokens
from nokv.gateways.etcd.core.commands import Op, Proposal, arguments, encode
from nokv.gateways.etcd.core.dump import hash_all
from nokv.gateways.etcd.core.steps import advance, complete
from nokv.gateways.etcd.core.watches import WatchStream
from nokv.gateways.etcd.member.directory import GROUP_ID, dump_directory, load_directory
from nokv.gateways.etcd.member.requests import Reads
from nokv.pb import etcd_pb2 as pb
from tests.support.knobs import knobs
from tests.unit.gateways.etcd.member_storage import ALL, MemberStorage, put, txn


def delete(**fields: Any) -> tuple[Op, bytes]:
    return Op.DELETE, pb.DeleteRangeRequest(**fields).SerializeToString()


def drain(stream: WatchStream) -> list[Any]:
    found = []
    while True:
        found += map(pb.WatchResponse.FromString, iter(stream.take, None))
        if not stream.behind:
            return found
        stream.catch_up()


@pytest.fixture
def store(tmp_path: Path) -> Iterator[MemberStorage]:
    with closing(MemberStorage(tmp_path / "store")) as made:
        yield made


@pytest.mark.long(ci=True)
def test_batches_and_sweeps_change_no_answer_and_leave_no_row(store: MemberStorage, tmp_path: Path) -> None:
    rng = random.Random(0)

    def command() -> tuple[Op, bytes]:
        key, past = b"%d" % rng.randrange(8), store.keyspace.revision - rng.randrange(10)
        rewrite = [{"request_delete_range": ALL}, {"request_put": {"key": key, "ignore_value": True}}]
        return rng.choice(
            [
                *[put(key, rng.randbytes(3), lease=rng.randrange(2), prev_kv=True)] * 8,
                *[txn({"request_range": {**ALL, "revision": past}})] * 4,
                delete(key=key, range_end=rng.choice([b"", b"5"]), prev_kv=True),
                txn(*rng.sample(rewrite, 2)),
                (rng.choice([Op.GRANT, Op.GRANT, Op.REVOKE]), arguments(1, 100)),
                (Op.COMPACT, arguments(past)),
            ]
        )

    with closing(MemberStorage(tmp_path / "never-swept")) as other:
        for _ in range(120):
            commands = [command() for _ in range(10)]
            assert other.apply(*commands) == [store.apply(one)[0] for one in commands]
            store.sweep()
            start = {"start_revision": max(1, store.keyspace.compacted), "prev_kv": True}
            with closing(store.watch(**start)) as one, closing(other.watch(**start)) as two:
                assert drain(one) == drain(two)
        with other.directory.dump() as dump:
            load_directory(str(tmp_path / "loaded"), dump)
        with dump_directory(str(tmp_path / "loaded")) as dump:
            assert store.hash() == other.hash() == hash_all(dump)
    store.apply(delete(**ALL), (Op.REVOKE, arguments(1, 0)), put(b"last"))
    store.apply((Op.COMPACT, arguments(store.keyspace.revision)))
    store.sweep()
    rows = [(key[:1], len(value)) for key, value in store.directory.db.scan() if not key.startswith(b"m")]
    assert rows == [(b"k", 36), (b"r", store.keyspace.size_bytes)] and store.keyspace.key_count == 1


@pytest.mark.long(ci=True)
def test_pages_of_the_past_equal_a_model(store: MemberStorage) -> None:
    rng, keys = random.Random(1), [b"%03d" % number for number in range(400)]
    store.apply(*map(put, keys[::2]))
    state = {key: revision for revision, key in enumerate(keys[::2], 2)}
    states = {store.keyspace.revision: dict(state)}
    for _ in range(120):
        key, other = rng.choices(keys, k=2)
        if rng.random() < 0.7:
            store.apply(txn(*({"request_put": {"key": one}} for one in keys if key <= one < other)))
            state |= {one: store.keyspace.revision for one in keys if key <= one < other}
        else:
            store.apply(delete(key=key, range_end=other))
            state = {one: revision for one, revision in state.items() if not key <= one < other}
        states[store.keyspace.revision] = dict(state)
        revision, start, limit = rng.choice(list(states)), rng.choice(keys[:40]), rng.randrange(30, 250)
        left = sorted(item for item in states[revision].items() if item[0] >= start)
        while left:
            request = pb.RangeRequest(key=start, range_end=b"\0", revision=revision, limit=limit)
            page = pb.RangeResponse.FromString(b"".join(complete(store.machine.kv.range(request))))
            assert [(kv.key, kv.mod_revision) for kv in page.kvs] == left[:limit]
            assert (page.count, page.more) == (len(left), len(left) > limit)
            start, left = page.kvs[-1].key + b"\0", left[limit:]


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "fields", [{}, {"count_only": True}, {"sort_target": "MOD", "sort_order": "DESCEND"}, {"sort_target": "VALUE"}]
)
def test_no_step_of_a_long_read_is_long(store: MemberStorage, fields: dict[str, Any]) -> None:
    store.apply(*(put(b"%04d" % number, b"%04d" % -number) for number in range(4500)))
    request = pb.RangeRequest(**ALL, **fields)
    costs = list(store.machine.kv.range(request))
    assert len(costs) > 5 and max(costs) <= 500
    response = pb.RangeResponse.FromString(b"".join(complete(store.machine.kv.range(request))))
    order = {"MOD": lambda kv: -kv.mod_revision, "VALUE": lambda kv: kv.value}.get(fields.get("sort_target"))
    assert response.count == 4500 and len(response.kvs) == (0 if request.count_only else 4500)
    assert list(response.kvs) == sorted(response.kvs, key=order or (lambda kv: kv.key))


@pytest.mark.parametrize("command", [delete(**ALL), (Op.REVOKE, arguments(1, 0))])
def test_an_unfinished_entry_is_invisible_and_a_crash_takes_it_back(tmp_path: Path, command: tuple[Op, bytes]) -> None:
    with closing(MemberStorage(tmp_path / "data")) as store:
        store.apply((Op.GRANT, arguments(1, 60)), *(put(b"%d" % number, lease=1) for number in range(450)))
        before, digest = dict(store.directory.db.scan()), store.hash()
        commands = [(op, "", data) for op, data in (put(b"new", lease=1), put(b"7"), command)]
        store.machine.advance(2, 1)
        steps = store.machine.apply_in_steps(Proposal(1, 2, 1, commands), answers=True)
        for _ in range(3):
            assert advance(steps, 100) is None
            store.directory.write_part()
            assert len(store.directory.keyspace.heads(b"\0", b"\0")) == 450 and store.hash() == digest
        store.directory.db.flush()
        assert store.directory.db.count(b"k", b"l") < 200 and store.directory.flushed_index() == 1
    with closing(MemberStorage(tmp_path / "data")) as store:
        assert {row: value for row, value in store.directory.db.scan() if not row.startswith(b"d")} == before


def test_resuming_watchers_share_one_reading_of_the_history(
    store: MemberStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.apply(*(put(b"%04d" % number) for number in range(3000)))
    history, read = store.keyspace.history, []
    monkeypatch.setattr(store.keyspace, "history", lambda *given: (read.append(one) or one for one in history(*given)))
    for at in random.Random(2).sample(range(2900), 100):
        stream = WatchStream(store.watches, lambda: None)
        stream.create(pb.WatchCreateRequest(key=b"%04d" % (at + 50), start_revision=at + 1))
        assert [event.kv.mod_revision for one in drain(stream) for event in one.events] == [at + 52]
    assert len(read) < 3200


@pytest.mark.sample(1)
@pytest.mark.parametrize("fragment", [False, True])
def test_a_huge_revision_reaches_watchers_whole(store: MemberStorage, fragment: bool) -> None:
    keys = [b"%04d" % number for number in range(limits.PUBLISHED_EVENTS_MAX + 1)]
    store.apply(*(put(key, bytes(300)) for key in keys))
    stream = store.watch(prev_kv=True, fragment=fragment)
    store.apply(delete(**ALL))
    stream.catch_up()
    assert stream.behind and stream.take() is None
    responses = drain(stream)
    assert [one.fragment for one in responses] == [True] * fragment + [False]
    assert [event.prev_kv.key for one in responses for event in one.events] == keys


def test_a_deletion_beyond_the_size_of_a_batch(store: MemberStorage, monkeypatch: pytest.MonkeyPatch) -> None:
    store.apply(*(put(b"%d" % number) for number in range(200)))
    monkeypatch.setattr("nokv.gateways.etcd.member.directory.BATCH_BYTES_MAX", 1000)
    store.apply(delete(**ALL))
    assert store.directory.flushed_index() == 2
    assert [len(store.keyspace.heads(b"\0", b"\0", revision)) for revision in (201, 202)] == [200, 0]


def test_slow_reads_give_the_loop_back() -> None:
    reads, answers = Reads(1), []
    for _ in range(3):
        reads.add(bytes, answers.append)
    reads.confirm(reads.question(0), 5)
    turns = [(reads.run(index, lambda: len(answers) * 10**9), len(answers)) for index in (4, 5, 5, 5)]
    assert turns == [(True, 0), (False, 1), (False, 2), (True, 3)]


def test_a_slow_watcher_holds_little_and_misses_nothing(store: MemberStorage) -> None:
    slow, too_slow = store.watch(), store.watch()
    for _ in range(80):
        store.apply(put(b"k", bytes(100_000)))
    slow.request_progress()
    assert sum(map(len, iter(too_slow.take, None))) < limits.WAITING_BYTES_MAX + 110_000
    *responses, progress = drain(slow)
    assert [event.kv.mod_revision for one in responses for event in one.events] == list(range(2, 82))
    assert (progress.watch_id, progress.header.revision) == (-1, 81)
    store.apply((Op.COMPACT, arguments(70)))
    assert [(one.canceled, one.compact_revision) for one in drain(too_slow)] == [(True, 70)]


def test_a_revision_is_divided_only_into_fragments(store: MemberStorage) -> None:
    store.apply(*(put(b"%d" % number, bytes(400_000)) for number in range(5)))
    whole, divided = store.watch(prev_kv=True), store.watch(prev_kv=True, fragment=True)
    store.apply(delete(**ALL))
    assert [(len(one.events), one.fragment) for one in drain(whole)] == [(5, False)]
    assert [(len(one.events), one.fragment) for one in drain(divided)] == [(2, True), (2, True), (1, False)]


def test_a_deletion_at_the_compacted_revision_can_be_watched(store: MemberStorage) -> None:
    store.apply(put(b"k"), delete(key=b"k"), (Op.COMPACT, arguments(3)))
    store.sweep()
    (response,) = drain(store.watch(start_revision=3, prev_kv=True))
    assert list(response.events) == [pb.Event(type="DELETE", kv={"key": b"k", "mod_revision": 3})]


def test_a_renewal_defeats_an_expiry_that_is_on_its_way(store: MemberStorage) -> None:
    store.apply((Op.GRANT, arguments(1, 5)), put(b"k", lease=1))
    store.machine.leases.now_s = 5
    (expiry,) = store.machine.leases.due(10, 5, ())
    store.apply((Op.RENEW, arguments(1, 0)), (Op.EXPIRE, arguments(*expiry)))
    assert store.keyspace.head(b"k")


def test_a_token_lasts_while_it_is_used() -> None:
    tokens = Tokens()
    tokens.add(b"t", "ann", 0)
    assert [tokens.use(b"t", TOKEN_IDLE_S * share) for share in (0.9, 1.8, 2.9)] == ["ann", "ann", None]


def test_previous_values_count_for_a_step_through_the_history(
    store: MemberStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "CATCH_UP_COST", 10)
    keys = [b"%d" % n for n in range(50)]
    store.apply(*[put(key, bytes(10_000)) for key in keys])
    start = store.keyspace.revision + 1
    store.apply(*[delete(key=key) for key in keys])
    stream = store.watch(start_revision=start, prev_kv=True)
    stream.catch_up()
    first = [pb.WatchResponse.FromString(data) for data in iter(stream.take, None)]
    assert sum(response.ByteSize() for response in first) < 40_000
    assert [event.prev_kv.key for response in first + drain(stream) for event in response.events] == keys


@pytest.mark.parametrize(("voters", "exported"), [((1,), [b"k"]), ((1, 2, 3), []), ((2,), [])])
def test_an_export_after_a_power_loss(tmp_path: Path, voters: tuple[int, ...], exported: list[bytes]) -> None:
    """The entry was synced, and the commit index was not. Only the only voter knows that it is committed."""
    with closing(MemberStorage(tmp_path / "data")) as store:
        store.directory.begin_log(voters)
        op, data = put(b"k")
        entry = Entry(term=1, index=2, data=encode(Proposal(1, 1, 1, [(op, "", data)])))
        store.directory.raftlog.save([(GROUP_ID, None, [entry], None)], sync=True)
    with dump_directory(str(tmp_path / "data")) as dump:
        assert [change.key for change in dump.changes] == exported


def test_a_huge_change_leaves_the_watchers_of_few_of_its_keys_current(store: MemberStorage) -> None:
    store.apply(*(put(b"%04d" % number) for number in range(limits.PUBLISHED_EVENTS_MAX + 1)))
    wanted = {
        (b"other", b""): [],
        (b"0007", b""): [b"0007"],
        (b"00070", b"00071"): [],
        (b"4999", b"\0"): [b"4999", b"5000", b"z", b"a"],
    }
    streams = [WatchStream(store.watches, lambda: None) for _ in wanted]
    for stream, (key, end) in zip(streams, wanted, strict=True):
        stream.create(pb.WatchCreateRequest(key=key, range_end=end))
    store.apply(delete(**ALL), put(b"z"), put(b"a"))
    store.apply((Op.COMPACT, arguments(store.keyspace.revision)))
    for stream, keys in zip(streams, wanted.values(), strict=True):
        assert [event.kv.key for one in drain(stream) for event in one.events] == keys and stream.watchers


def test_deleting_keys_together_writes_the_rows_of_deleting_them_singly(tmp_path: Path) -> None:
    results = []
    for name, size in (("together", 50), ("singly", 1)):
        with closing(MemberStorage(tmp_path / name)) as store:
            keyspace = store.keyspace
            for count in range(50):
                keyspace.put(b"k" * count + b"!", b"v", (count % 3 - 1) << 8, None)
            keyspace.finish()
            heads = keyspace.heads(b"\0", b"\0")
            for at in range(0, len(heads), size):
                keyspace.delete(heads[at : at + size])
            keyspace.finish()
            results.append((store.machine.take_rows(), keyspace.events))
    assert results[0] == results[1]


def test_deleting_keys_together_writes_the_same_rows_as_deleting_each(tmp_path: Path) -> None:
    def outcome(together_min: int) -> object:
        rng = random.Random(1)
        with (
            knobs({"gateways.etcd.core.keyspace.DELETED_TOGETHER_MIN": together_min}),
            closing(MemberStorage(tmp_path / str(together_min))) as store,
        ):
            keyspace = store.keyspace
            for index in range(600):
                key = b"%d" % index + rng.randbytes(rng.choice([0, 5, 300]))
                keyspace.write(key, b"value", 2, 1, rng.choice([0, 1, -5, 1 << 56]), None)
            keyspace.finish()
            for heads in keyspace.slices(b"\0", b"\0"):
                keyspace.delete(heads)
            assert keyspace.key_count == 0
            return dict(keyspace.rows.pending), list(keyspace.events), keyspace.size_bytes, keyspace.changes

    assert outcome(1) == outcome(1000)


@pytest.mark.parametrize(("row_bytes", "head_bytes"), [(0, 36), (2, 35), (2, 37), (65537, 36)])
def test_deleting_a_malformed_head_is_corruption(row_bytes: int, head_bytes: int) -> None:
    with pytest.raises(Corruption):
        add_deletions({}, [(b"k" * row_bytes, bytes(head_bytes))], 1, 0)

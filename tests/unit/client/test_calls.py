"""The packing of calls into requests, checked against a store that answers each command with its own key."""

import random
from itertools import pairwise
from types import SimpleNamespace

import pytest

from nokv._ext.cluster.calls import ALONE, CALLS_MAX, Call, CallBatch, CallKind, read_call, requests_of, timeout_ms
from nokv._ext.cluster.command import pack_done, pack_results, unpack_reads
from nokv._ext.cluster.protowire import RegionReply, decode_request, encode_response
from nokv.client.routing.routes import Route, RouteCache
from nokv.errors import Indeterminate
from nokv.rpc.region import Peer, Region

BOUNDS = (b"", b"g", b"p", b"")


def routes(*stores):
    """Return a cache with three regions, whose leaders are on these stores."""
    cache = RouteCache()
    for at, store_id in enumerate(stores):
        leader = Peer(peer_id=10 + at, store_id=store_id)
        region = Region(at + 1, BOUNDS[at], BOUNDS[at + 1], peers=(leader,))
        cache.insert(Route(region, leader, {store_id: f"store-{store_id}"}))
    return cache


def no_refusal(_request, _reply):
    raise AssertionError("no reply has an error")


@pytest.mark.parametrize("seed", range(20))
def test_each_reader_gets_its_own_values_from_pieces_in_any_order(seed):
    rng, cache = random.Random(seed), routes(1, 1, 1)
    wanted = [[rng.choice([b"a", b"h", b"z"]) + rng.randbytes(2) for _ in range(rng.randint(1, 4))] for _ in range(300)]
    calls = [read_call(CallKind.READ, cache.find, keys, rng.choice([5.0, 5.01, 9.0])) for keys in wanted]
    batch, answers = CallBatch(calls, 7, 0.0), []
    groups, _ = decode_request(batch.message(0.0, 0, 1 << 20))
    assert [group.request_id for group in groups] == list(range(8, batch.last_id + 1)) and len(groups) < 10
    for group in groups:
        keys, _ = unpack_reads(group.commands, b"", b"")
        assert group.key_regions == tuple(cache.find(key).region.region_id for key in keys)
        packed = pack_results(keys)
        cuts = [0, *sorted(rng.sample(range(1, len(packed)), rng.randint(0, 3))), len(packed)]
        pieces = [RegionReply(group.request_id, packed[low:high]) for low, high in pairwise(cuts)]
        for piece in pieces[:-1]:
            piece.more = True
        answers.append(pieces)
    while answers := [pieces for pieces in answers if pieces]:
        assert batch.waiting
        batch.take(encode_response([rng.choice(answers).pop(0)]), None, no_refusal)
    assert [call.result for call in calls] == wanted and not batch.waiting and batch.done == len(groups)


def test_a_reader_whose_values_are_missing_or_unread_goes_on_alone():
    find = routes(1, 1, 1).find
    (request,) = requests_of([read_call(CallKind.READ, find, [b"a", b"b"], 5.0) for _ in range(3)], 0.0)
    assert request.key_regions() == ()
    request.answer(pack_results([b"1", None, b"1", 0, b"1"]), True)
    assert [call.result for call in request.calls] == [[b"1", None], ALONE, ALONE]
    assert [call.is_answered for call in request.calls] == [True, False, False]
    assert all(call.is_settled and call.error is None for call in request.calls)


def test_one_call_reads_from_one_store():
    find = routes(1, 1, 2).find
    assert read_call(CallKind.READ, find, [b"a", b"h"], 5.0).key_regions == [1, 2]
    assert read_call(CallKind.READ, find, [b"a", b"z"], 5.0) is None
    assert read_call(CallKind.FOLLOWER_READ, find, [b"a", b"h"], 5.0) is None
    assert read_call(CallKind.READ, RouteCache().find, [b"a"], 5.0) is None
    assert read_call(CallKind.READ, find, [], 5.0) is None


@pytest.mark.parametrize("seed", range(20))
def test_writes_share_a_request_only_within_a_region_and_with_different_keys(seed):
    rng, cache = random.Random(seed), routes(1, 1, 1)
    keys = [rng.choice([b"a", b"z"]) + b"%d" % rng.randrange(400) for _ in range(600)]
    calls = [Call(CallKind.WRITE, cache.find(key), (key, b"v"), len(key) + 1, 5.0) for key in keys]
    requests = requests_of(calls, 0.0)
    assert sorted(id(call) for request in requests for call in request.calls) == sorted(map(id, calls))
    assert len(requests) < 30
    for request in requests:
        assert len({call.command[0] for call in request.calls}) == len(request.calls) <= CALLS_MAX
        assert all(call.route is request.route for call in request.calls)


def test_a_writer_is_answered_after_the_client_knows_its_timestamp():
    sender, seen = SimpleNamespace(seen_ts=0), []
    call = Call(CallKind.WRITE, routes(1, 1, 1).find(b"a"), (b"a", b"v"), 2, 5.0)
    call.waiter = SimpleNamespace(put=lambda _: seen.append((call.is_answered, sender.seen_ts)))
    CallBatch([call], 0, 0.0).take(encode_response([RegionReply(1, pack_done(1), 77)]), sender, no_refusal)
    assert seen == [(True, 77)]


def test_each_writer_gets_its_own_error():
    route = routes(1, 1, 1).find(b"a")
    (request,) = requests_of([Call(CallKind.WRITE, route, (key, None), 1, 5.0) for key in (b"a", b"b")], 0.0)
    request.fail(Indeterminate("no answer"))
    first, second = (call.error for call in request.calls)
    assert type(first) is type(second) is Indeterminate and first is not second


def test_any_time_left_fits_into_a_request():
    times_s = (-1.0, 0.0, 0.0004, 1.5, 3_999_999.0, 1e12, float("inf"))
    assert [timeout_ms(left_s) for left_s in times_s] == [1, 1, 1, 1500, 3_999_999_000, 4 * 10**9, 4 * 10**9]

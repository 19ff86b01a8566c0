"""The rules of the queue in which claims and writes wait, and what a change of it costs."""

import random

import pytest

from nokv.api.fair_queue import NO_RANK, PASS_S, FairQueue, Ticket
from nokv.api.ranges import first_overlap, merged


def keys_of(letters):
    return merged((bytes([letter]), bytes([letter, 0])) for letter in letters)


def claim(queue, rank, letters, now_s=0):
    queue.join(ticket := Ticket(rank, keys_of(letters), 10), now_s)
    return ticket


def write(queue, letters, rank=NO_RANK):
    queue.join(ticket := Ticket(rank, keys_of(letters), is_write=True), 0)
    return ticket


def test_a_write_of_many_keys_waits_only_for_the_claims_that_held_them_when_it_arrived():
    queue = FairQueue()
    a, b, next_a, next_b = (claim(queue, rank, keys) for rank, keys in enumerate([b"a", b"b", b"a", b"b"], 1))
    many = write(queue, b"abc")
    c = claim(queue, 5, b"c")
    queue.leave(a, 0)
    assert next_a.is_ready and c.is_ready and not many.is_ready
    queue.leave(b, 0)
    assert many.is_ready and not next_b.is_ready
    later = write(queue, b"b")
    queue.leave(many, 0)
    assert next_b.is_ready and not later.is_ready


def test_the_write_of_a_call_with_a_claim_waits_only_for_lower_ranks():
    queue = FairQueue()
    claim(queue, 1, b"a")
    claim(queue, 2, b"b")
    assert write(queue, b"ab", rank=1).is_ready and write(queue, b"b", rank=2).is_ready
    assert not write(queue, b"a", rank=2).is_ready


def test_holders_and_writes_that_have_passed_expire_but_waiters_do_not():
    queue = FairQueue()
    _, second, third = (claim(queue, rank, b"a") for rank in (1, 2, 3))
    waiting = write(queue, b"a")
    queue.review(second, 9)
    assert (second.due_s, waiting.due_s, third.due_s) == (10, 10, float("inf"))
    queue.review(second, 50)
    assert waiting.is_ready and (second.due_s, third.due_s) == (50 + PASS_S, 60)
    queue.review(second, 51)
    assert second.is_ready and not third.is_ready


@pytest.mark.parametrize("keys", [keys_of(b"ab"), [(b"a", b"z")]], ids=["keys", "range"])
def test_a_waiter_is_notified_twice_however_many_wait(keys):
    queue, notified = FairQueue(), []
    tickets = [Ticket(rank, keys, 10) for rank in range(500)]
    for ticket in tickets:
        ticket.notify = lambda: notified.append(None)
        queue.join(ticket, 0)
    assert len(list(queue.claims.lines_of(keys))) <= 2
    for ticket in tickets:
        assert ticket.is_ready
        queue.leave(ticket, 0)
    assert len(notified) <= 2 * len(tickets)


@pytest.mark.parametrize("seed", range(20))
def test_a_claim_holds_if_no_earlier_one_overlaps_and_every_wait_ends(seed):
    rng, queue, tickets = random.Random(seed), FairQueue(), []

    def draw():
        first, end = sorted(rng.sample(b"abcdefgh", 2))
        return rng.choice([keys_of([first]), keys_of([first, end]), [(bytes([first]), bytes([end]))]])

    for rank in range(1, 150):
        claims = [ticket for ticket in tickets if not ticket.is_write]
        if tickets and rng.random() < 0.4:
            queue.leave(tickets.pop(rng.randrange(len(tickets))), 0)
        elif claims and rng.random() < 0.2:
            grown = rng.choice(claims)
            grown.keys = merged([*grown.keys, *draw()])
            queue.join(grown, 0)
        else:
            is_write = rng.random() < 0.3
            tickets.append(Ticket(NO_RANK if is_write else rank, draw(), 10, is_write=is_write))
            queue.join(tickets[-1], 0)
        claims = [ticket for ticket in tickets if not ticket.is_write]
        for one in claims:
            if not any(other.rank < one.rank and first_overlap(other.keys, one.keys) for other in claims):
                assert one.since
            elif one.rank == rank:  # An older one may hold beside a claim that has grown.
                assert not one.since
    while tickets:
        ready = next(ticket for ticket in tickets if ticket.is_ready)
        tickets.remove(ready)
        queue.leave(ready, 0)
    assert not (queue.waiting or queue.claims.tickets or queue.holders.tickets or queue.claims.by_key)

"""The spans in which a cluster took writes without a coordinator are exactly the gaps of its follower's chain."""

import random
from types import SimpleNamespace

import pytest

from nokv.backup import replay
from nokv.backup.chain import Chain, Ending, Entry, Link, decode_changes, end_of_ms
from nokv.backup.cluster_tail import Backlog, Translator
from nokv.backup.recording import ChainWriter
from nokv.backup.tail import Reading, Start
from nokv.cluster.keyspace import Catalog
from nokv.cluster.mvcc import TS_MAX
from nokv.cluster.mvcc.changes import EXPIRY, RawChange
from nokv.cluster.raftstore.meta import undated
from nokv.errors import NotFound

FIRST_TS, LAST_TS = 1, 200
FAMILIES = {"plain": 0}
BASE = SimpleNamespace(id="base", timestamp=FIRST_TS, source="cluster", data_ms=0)


def random_spans(rng):
    """Return the spans of one region. The last one may still be open."""
    bounds = sorted(rng.sample(range(FIRST_TS, LAST_TS), rng.randrange(6)))
    return tuple(zip(bounds[::2], [*bounds[1::2], TS_MAX], strict=False))


def follow(rng, regions, commits):
    """Yield the path and the bytes of each object. The regions are resolved in random steps, as a tail sees them."""
    backlog = Backlog(FIRST_TS, Translator(Catalog({}, 256), FAMILIES))
    writer = ChainWriter("base", Start(FIRST_TS, FIRST_TS, FAMILIES))
    resolved = [FIRST_TS] * len(regions)
    while writer.until < LAST_TS:
        for region in rng.choices(range(len(regions)), k=rng.randrange(5)):
            released_ts, after_ts = min(resolved), resolved[region]
            resolved[region] = min(LAST_TS, after_ts + rng.choice([1, 5, 60]))
            changes = [RawChange(ts, b"k", EXPIRY.pack(0), None) for ts in commits if released_ts < ts <= min(resolved)]
            backlog.add(changes, undated.within(regions[region], after_ts, resolved[region]))
        reading = backlog.take(min(resolved), is_current=True)
        assert reading.is_current == (reading.until == min(resolved))
        assert all(entry.timestamp <= reading.until for entry in reading.entries)
        if writer.must_cut_before(reading):
            yield writer.cut()
        writer.add(reading)
        if rng.random() < 0.5:
            yield writer.cut()
    yield writer.cut()


@pytest.mark.parametrize("seed", range(100))
def test_exactly_the_undated_spans_are_gaps_and_no_write_is_lost(seed):
    rng = random.Random(seed)
    regions = [random_spans(rng) for _ in range(rng.randrange(1, 4))]
    commits = sorted(rng.sample(range(FIRST_TS + 1, LAST_TS + 1), 50))
    chain, stored = Chain(BASE, []), []
    for path, data in follow(rng, regions, commits):
        chain.links.append(Link(*map(int, path.rpartition("/")[2].split("-"))))
        stored += [entry.timestamp for entry in decode_changes(data, path, path).entries[1:]]
    assert (stored, chain.until) == (commits, LAST_TS)

    covered = [ts for span in chain.spans() for ts in range(span.since, span.until + 1)]
    dated = [ts for ts in range(FIRST_TS, LAST_TS + 1) if not any(undated.covers(spans, ts) for spans in regions)]
    assert covered == dated
    assert all("no coordinator answered" in span.why for span in chain.spans()[:-1])
    assert ("no coordinator answered" in chain.spans()[-1].why) == (dated[-1] < LAST_TS)

    # Whichever object is missing, the times that remain are outside the spans.
    for number in range(1, len(chain.links)):
        rest = Chain(BASE, chain.links[: number - 1] + chain.links[number:])
        summary = replay.Summary(rest, rest.spans(), Chain(BASE, chain.links[: number - 1]).until)
        assert {ts for span in replay.joined_spans([summary]) for ts in range(span.since, span.until + 1)} <= set(dated)


def test_the_end_of_a_gap_is_stored_although_the_cluster_is_idle():
    writer = ChainWriter("base", Start(FIRST_TS, FIRST_TS, FAMILIES))
    writer.add(Reading([Entry(2, b"batch")], 5, 5, is_current=True, is_blurred=True, ends_blurred=True))
    writer.cut()
    writer.add(Reading([], 7, 7, is_current=True, is_blurred=True, ends_blurred=True))
    assert not writer.has_news
    writer.add(Reading([], 9, 9, is_current=True, is_blurred=True))
    assert writer.has_news
    writer.cut()
    assert not writer.has_news


def test_a_time_beside_or_within_an_open_gap(monkeypatch):
    """The second span is shorter than a millisecond, and the chain ends within the gap after it."""
    short_ts, last_ts = end_of_ms(10) - 100, end_of_ms(20)
    links = [Link(1, FIRST_TS, end_of_ms(5)), Link(2, short_ts, short_ts + 1), Link(3, last_ts + 1, last_ts)]
    chain = Chain(BASE, links)
    # A real follower cannot be made to store so short a span, so the listing is given.
    monkeypatch.setattr(replay, "read_chain", lambda storage, base: chain)
    summaries = replay.summarise(None, [BASE])
    point = replay._at(None, BASE, summaries, [BASE], end_of_ms(10))
    assert (point.links, point.timestamp) == (links[:2], short_ts + 1)
    with pytest.raises(NotFound, match=r"in a gap of the backups, because .* no coordinator answered"):
        replay._at(None, BASE, summaries, [BASE], end_of_ms(15))
    links[-1] = links[-1]._replace(ending=Ending.STOPPED)
    assert chain.spans()[-1].why.endswith("their times are unknown, and then the follower was stopped")

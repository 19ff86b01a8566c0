"""A summary equals that of plain Python, whichever way its rows reach the reader."""

import asyncio
import math
import random
import threading
from collections import defaultdict
from dataclasses import dataclass
from datetime import timedelta

import pytest

import nokv
import nokv.aio
from nokv._ext.typed.fields import Column, FieldReader, Summarizer
from nokv.api.questions import pages_of
from tests.unit.records.issues import Status, declare_issues, entered, issue, resolved


@dataclass
class Reading:
    id: int
    sensor: str
    ticks: int | None
    level: float
    note: str = ""


def make_readings(count):
    """There are more sensors than a summarizer finds without a dict, and their names differ only in the middle."""
    rng = random.Random(1)
    ticks = [None, 0, 7, -7, 10**15 - 1, 10**15 + 1, 2**53 + 1, 2**53 + 2, -(2**62), 2**62]
    levels = [0.0, 0.1, -2.5, 1e-9, 123456.789, 1e300]
    return [
        Reading(n, f"building {rng.randrange(150):03} of the campus", rng.choice(ticks), rng.choice(levels) * (n % 9))
        for n in range(1, count + 1)
    ]


def assert_summarizes(summaries, readings, field):
    groups = defaultdict(list)
    for reading in readings:
        groups[reading.sensor].append(getattr(reading, field))
    assert list(summaries) == sorted(groups)
    for sensor, found in summaries.items():
        values = [value for value in groups[sensor] if value is not None]
        assert (found.count, found.min, found.max) == (
            len(groups[sensor]),
            min(values, default=None),
            max(values, default=None),
        )
        assert found.sum == (sum(values) if field == "ticks" else pytest.approx(math.fsum(values), rel=1e-12))


@pytest.mark.sample(1)
async def test_summaries_equal_those_of_python(db):
    view = await resolved(db.declare("readings", key="id", value=Reading, indexes={"sensor": ("sensor", "ticks")}))
    readings = make_readings(2500)  # more than an event loop reads inline
    await resolved(view.put_many({reading.id: reading for reading in readings[:1500]}))
    await resolved(view.put_many({reading.id: reading for reading in readings[1500:]}, ttl=timedelta(hours=1)))
    await resolved(view.delete_many(range(1, 40)))
    del readings[:39]
    for field in "ticks", "level":
        assert_summarizes(await resolved(view.summary(field, by="sensor")), readings, field)
        assert_summarizes(await resolved(view.index("sensor").summary(field, by="sensor")), readings, field)
    assert await resolved(view.index("sensor").count()) == len(readings)
    async with entered(db.transaction()) as txn:
        assert_summarizes(await resolved(view.within(txn).summary("ticks", by="sensor")), readings, "ticks")


def test_a_summary_reads_tables_large_values_and_other_spellings(tmp_path):
    with nokv.open(tmp_path) as db:
        view = db.typed(key=int, value=Reading)
        readings = make_readings(600)
        readings[7].note = random.Random(1).randbytes(200_000).hex()
        view.put_many({reading.id: reading for reading in readings})
        db.flush()
        db.put(view.key_bytes(601), b'{ "level" : "1.5", "ticks": 4, "sensor":"x" ,"id":601}')
        db.put(view.key_bytes(602), b'{"id":602,"sensor":"\\u0078","ticks": 5,"level":2}')
        readings += [Reading(601, "x", 4, 1.5), Reading(602, "x", 5, 2.0)]
        for field in "ticks", "level":
            assert_summarizes(view.summary(field, by="sensor"), readings, field)
        db.put(view.key_bytes(603), b"")
        with pytest.raises(nokv.SchemaMismatch, match="603"):
            view.summary("ticks")


def test_a_page_that_ends_inside_a_row_is_refused(tmp_path):
    with nokv.open(tmp_path) as db:
        db.put(b"key", b"value")
        page, has_ended = db.scan()._next_packed()
    assert has_ended
    for size in range(1, len(page)):
        with pytest.raises(ValueError, match="inside a row"):
            Summarizer(FieldReader([Column("value", "value", "str")]), 1).add(page[:size])


async def test_a_cancelled_summary_stops_at_the_end_of_its_page(tmp_path):
    has_begun, may_go_on, decoded = threading.Event(), threading.Event(), []

    def decode(data):
        if threading.current_thread() is not threading.main_thread():
            decoded.append(data)
            has_begun.set()
            assert may_go_on.wait(60)
        return {"size": len(data)}

    async with nokv.aio.open(tmp_path) as db:
        await db.put_many({b"%05d" % number: b"x" for number in range(10_000)})
        summary = asyncio.create_task(db.typed(key=bytes, value=(bytes, decode)).summary(by="size"))
        assert await asyncio.to_thread(has_begun.wait, 60)
        summary.cancel()
        await asyncio.wait([summary])
        may_go_on.set()
    assert summary.cancelled() and 0 < len(decoded) < 1000


async def test_a_field_without_an_order_is_refused_with_a_hint(db):
    issues = await declare_issues(db)
    await resolved(issues.put_many({1: issue(1), 2: issue(2, status=Status.CLOSED)}))
    with pytest.raises(nokv.UsageError, match="cannot be compared") as caught:
        await resolved(issues.summary("status"))
    assert "by=" in caught.value.hint
    assert (await resolved(issues.summary(by="status")))[Status.CLOSED].count == 1


def test_the_pages_of_a_transaction_have_a_bounded_size(tmp_path):
    with nokv.open(tmp_path) as db:
        db.put_many({b"%d" % number: bytes(400_000) for number in range(10)})
        with db.transaction() as txn:
            assert [len(page) for page in pages_of(txn.scan())] == [3, 3, 3, 1]

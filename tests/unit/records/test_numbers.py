"""The tasks that add records to a directory at the same time share their reservations of numbers."""

import asyncio

import nokv.aio
from nokv.api.schema.numbers import Numbers


async def test_concurrent_adds_share_a_reservation_that_outlasts_its_first_caller(tmp_path, monkeypatch):
    reserve, reservations = Numbers._reserve, 0

    async def counted(self):
        nonlocal reservations
        reservations += 1
        await reserve(self)

    monkeypatch.setattr(Numbers, "_reserve", counted)
    async with nokv.aio.open(tmp_path, durability="sync") as db:
        notes = await db.declare("notes", key=int, value=str)
        first, *others = (asyncio.create_task(notes.add("note")) for _ in range(51))
        asyncio.get_running_loop().call_soon(first.cancel)  # By then it has begun the reservation.
        numbers = await asyncio.gather(*others)
        assert first.cancelled()
        assert len(set(numbers)) == await notes.count() == 50
        assert reservations <= 3


async def test_an_add_is_not_cancelled_with_a_reservation_that_it_has_joined(tmp_path):
    async with nokv.aio.open(tmp_path, durability="sync") as db:
        notes = await db.declare("notes", key=int, value=str)
        before = asyncio.all_tasks()
        first = asyncio.create_task(notes.add("first"))
        await asyncio.sleep(0)  # It begins the reservation.
        for task in asyncio.all_tasks() - before:  # as a program does when it shuts down
            task.cancel()
        number = await notes.add("last")
        assert first.cancelled()
        assert await notes.scan() == [(number, "last")]

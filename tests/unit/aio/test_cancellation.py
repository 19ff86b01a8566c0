"""Every awaitable of `nokv.aio` and of the client is cancelled at each of its suspension points. Its handle must work
afterwards, both when the cancelled task has ended and when the program goes on before that.

A case is a coroutine function that prepares a handle, passes one call to `cancel`, and then uses the handle.
This folder must work without the client's dependencies, so tests/unit/client/test_cancelled_calls.py runs its cases.
"""

import contextlib
from functools import partial

import pytest

import nokv.aio
from nokv.aio import scan
from nokv.aio.threads import Host
from tests.unit.aio.cancellation import (
    UNUSED_NAMES,
    at_each_point,
    cases_of,
    handle_close,
    methods_without_a_case,
    run_cases,
)

# -- the cases --------------------------------------------------------------------------------------------------------
ONLY_OF_DIRECTORIES = {"stats": lambda db: db.stats(), "verify": lambda db: db.verify(), "check": lambda db: db.check()}


async def file_call(name, db, cancel):
    path = f"{db.path}-{next(UNUSED_NAMES)}"
    if name == "ingest_sst":
        files = await db.export_sst(path, [("plain", None, None)])
        await cancel(db.ingest_sst([f"{path}/{file.name}" for file in files]))
    else:
        await cancel(getattr(db, name)(path))


DIRECTORY_CASES = cases_of(ONLY_OF_DIRECTORIES) | {
    f"store.{name}": partial(file_call, name) for name in ("checkpoint", "export_sst", "ingest_sst")
}


# -- running them -----------------------------------------------------------------------------------------------------


@pytest.mark.sample(1)
@pytest.mark.parametrize("shared", [False, pytest.param(True, marks=pytest.mark.long(ci=True))])
@pytest.mark.parametrize("inline", [False, True])
async def test_a_directory_works_after_each_cancellation(memory_path, monkeypatch, shared, inline):
    monkeypatch.setattr(scan, "CHUNK_FIRST", 1)
    # With more threads, a cancelled write could end during a later case, and make its transaction conflict.
    async with nokv.aio.open(memory_path / "db", shared=shared, durability="process", threads=1) as db:
        if inline:
            monkeypatch.setattr(Host, "must_pause", True)  # so that each call has a point to be cancelled at
        else:
            db._host.detach()
        await run_cases(db, DIRECTORY_CASES)


async def test_a_directory_is_released_after_a_cancelled_open_or_close(memory_path):
    async def opening(cancel):
        if not await cancel(nokv.aio.open(memory_path), waits=True):
            await cancel.task.result().close()

    async def reopen():
        while True:  # An open that a thread has begun runs to its end, and is then undone.
            with contextlib.suppress(nokv.Locked):
                return await (await nokv.aio.open(memory_path)).close()

    await at_each_point(partial(handle_close, lambda _: nokv.aio.open(memory_path), None), reopen)
    await at_each_point(opening, reopen)


async def test_every_coroutine_method_has_a_case(memory_path):
    async with nokv.aio.open(memory_path) as db:
        assert await methods_without_a_case(db, DIRECTORY_CASES) == {"store.close"}  # That has tests of its own.

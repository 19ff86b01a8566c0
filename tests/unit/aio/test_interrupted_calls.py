"""The program's own code may run in the middle of an inline call. Its calls may wait, and nothing is repeated."""

import logging
import signal
import sys

import pytest

import nokv
import nokv.aio

LARGE = bytes(1 << 20)


@pytest.fixture(params=[False, True], ids=["plain", "shared"])
async def jobs(request, tmp_path):
    async with nokv.aio.open(tmp_path / "jobs", shared=request.param, durability="process") as opened:
        await opened.put(b"first", b"")
        await opened.get(b"")
        yield opened


@pytest.fixture
def slow_calls(tmp_path):
    """A function that uses another database in ways that no inline call may, and counts its complete runs."""
    with nokv.open(tmp_path / "settings", durability="process") as settings:
        settings.put(b"large", LARGE)

        def run(*_):
            assert settings.get(b"large") == LARGE
            assert list(settings.scan(prefix=b"large", keys=False)) == [LARGE]
            settings.get_versioned(b"large")
            run.count += 1

        run.count = 0
        yield run


def as_signal_handler(function):
    previous = signal.signal(signal.SIGUSR1, function)
    try:
        signal.raise_signal(signal.SIGUSR1)
    finally:
        signal.signal(signal.SIGUSR1, previous)


def as_finalizer(function):
    type("Dropped", (), {"__del__": function})()


def as_logging_handler(function):
    logger = logging.Logger("test")
    logger.addHandler(type("Handler", (logging.Handler,), {"emit": function})())
    logger.error("a message")


@pytest.mark.parametrize("call", [as_signal_handler, as_finalizer, as_logging_handler, lambda function: function()])
async def test_code_that_a_codec_runs_may_wait(jobs, slow_calls, call):
    def decode(data):
        call(slow_calls)
        return data

    view = jobs.typed(key=bytes, value=(bytes, decode))
    await view.put(b"job", b"resize")
    jobs._host.pool.shutdown()  # The pop has to finish inline.
    jobs._host.take_unfinished = lambda: None
    assert await view.pop(b"job") == b"resize"
    assert slow_calls.count == 1


async def test_no_job_is_lost_wherever_a_pop_is_interrupted(jobs, slow_calls):
    view = jobs.typed(key=int, value=str)
    await view.put(1, "resize")
    interruptions = 0

    def interrupt(frame, _event, _argument):  # This runs between any two lines, as a signal handler may.
        nonlocal interruptions
        if frame.f_globals["__name__"].startswith("nokv."):
            interruptions += 1
            slow_calls()
            return interrupt
        return None

    previous = sys.gettrace()
    sys.settrace(interrupt)
    try:
        job = await view.pop(1, None)
    finally:
        sys.settrace(previous)
    assert job == "resize" and await view.get(1) is None
    assert slow_calls.count == interruptions > 10

"""Steps that a signal handler's exception must not interrupt halfway."""

import signal
import subprocess
import sys
import threading
from collections.abc import Iterator

import pytest

from nokv.env.signals import finish_first


class Alarm(Exception):
    pass


@pytest.fixture
def alarm() -> Iterator[list[int]]:
    """Install a handler that records each call and raises an exception."""
    calls: list[int] = []

    def handler(number: int, frame: object) -> None:
        calls.append(number)
        raise Alarm(len(calls))

    before = signal.signal(signal.SIGUSR1, handler)
    yield calls
    assert signal.getsignal(signal.SIGUSR1) is handler
    signal.signal(signal.SIGUSR1, before)


def test_what_a_handler_raises_comes_after_the_step(alarm: list[int]) -> None:
    ended = []

    def step() -> None:
        for _ in range(3):
            signal.raise_signal(signal.SIGUSR1)
        assert len(alarm) == 3  # they ran at once
        ended.append(True)

    with pytest.raises(Alarm, match="1"):
        finish_first(step)
    assert ended
    with pytest.raises(Alarm, match="4"):
        signal.raise_signal(signal.SIGUSR1)


def test_an_interrupt_counts_more_than_the_steps_own_error(alarm: list[int]) -> None:
    def step() -> None:
        signal.raise_signal(signal.SIGUSR1)
        raise ValueError("the step's")

    with pytest.raises(Alarm) as caught:
        finish_first(step)
    assert isinstance(caught.value.__context__, ValueError)


def test_a_handler_may_choose_another_one(alarm: list[int]) -> None:
    ours = signal.getsignal(signal.SIGUSR1)
    finish_first(lambda: signal.signal(signal.SIGUSR1, signal.SIG_IGN) and None)
    assert signal.getsignal(signal.SIGUSR1) is signal.SIG_IGN
    signal.signal(signal.SIGUSR1, ours)


def test_other_threads_just_run_it() -> None:
    ended: list[bool] = []
    thread = threading.Thread(target=finish_first, args=(lambda: ended.append(True),))
    thread.start()
    thread.join()
    assert ended == [True]


WITHOUT_PRIVATE_MODULE = """
import signal, sys
signal.signal(signal.SIGINT, signal.default_int_handler)

class Without:
    def find_spec(name, path, target):
        if name == "_signal":
            raise ModuleNotFoundError(name)

del sys.modules["_signal"]
sys.meta_path.insert(0, Without)
from nokv.env.signals import finish_first

done = []
try:
    finish_first(lambda: done.append(signal.raise_signal(signal.SIGINT)))
except KeyboardInterrupt:
    sys.exit(not done or signal.getsignal(signal.SIGINT) is not signal.default_int_handler)
sys.exit("the interrupt was lost")
"""


def test_a_step_is_shielded_if_python_lacks_the_private_module_of_signals():
    subprocess.run([sys.executable, "-c", WITHOUT_PRIVATE_MODULE], check=True)

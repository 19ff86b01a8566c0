"""Times the five compiled hot paths and their rivals (hot_path_trials.py). hot_paths.py runs this."""

import contextlib
import time
from typing import Any

import pytest

pytest.importorskip("pytest_benchmark")
pytest.importorskip("rocksdict")

from bench.engine.hot_path_trials import PATHS, Trial, prepare

ROUNDS = 5


@pytest.mark.benchmark(timer=time.process_time, disable_gc=True)
@pytest.mark.parametrize(("path", "side"), [(path, side) for path, (_, sides) in PATHS.items() for side in sides])
def test_hot_path(benchmark: Any, pytestconfig: pytest.Config, path: str, side: str) -> None:
    entries = pytestconfig.getoption("entries")
    benchmark.group = path
    benchmark.extra_info.update(path=path, side=side, entries=entries)
    trial: Trial

    def set_up() -> None:
        nonlocal trial
        stack.close()
        trial = prepare(path, side, entries, stack)

    with contextlib.ExitStack() as stack:
        result = benchmark.pedantic(lambda: trial.work(), setup=set_up, rounds=ROUNDS)
        assert trial.is_right(result)

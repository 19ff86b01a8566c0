"""Settings and fixtures that all tests share.

Every property test uses one Hypothesis profile. It has no deadlines, because a busy machine is not a bug, and a failure
prints how to replay it. NOKV_TEST_COUNTS sets the number of examples (see tests/counts.py). `make test` uses fixed
seeds, and the larger counts use random ones.
"""

import gc
import importlib.util
import logging
import os
import shutil
import signal
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, is_hypothesis_test, settings

from nokv.env.collector import begin_startup, end_startup
from tests.counts import SIZE, count, leave_unsampled_cases_to_the_gate

if importlib.util.find_spec("grpc"):  # the library's tests also run without the extras
    import nokv.rpc.forks  # noqa: F401  (before a test module imports grpc, whose fork handlers crash some children)

pytest_plugins = ["pytester", "tests.costs", "tests.gate"]
pytest.register_assert_rewrite("tests.compat", "tests.crash", "tests.e2e", "tests.unit")  # for their helper modules

EXAMPLES_PERCENT = count(50, 500, 10_000)  # percentage of the examples that a test asks for
TMPFS = Path("/dev/shm")
TMPFS_FREE_BYTES_MIN = 8 << 30  # A minute of writing at full speed leaves about 4 GB.

settings.register_profile("nokv", deadline=None, print_blob=True, derandomize=SIZE == "few")
settings.load_profile("nokv")

# Other people's clients, such as grpcio, urllib and curl, would send even requests for this machine to a proxy.
os.environ["no_proxy"] = ",".join(filter(None, ["127.0.0.1,localhost,::1,[::1]", os.environ.get("no_proxy")]))

# A non-interactive shell starts background jobs with SIGINT ignored, and their children inherit that. Restore the
# default handler, because some tests interrupt themselves.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)


def _collect_dead_grpcio_objects() -> None:
    """The finalizer of the last grpc.aio server or channel joins grpcio's thread, which in a child never ends."""
    if any("_poll_wrapper" in thread.name for thread in threading.enumerate()):
        gc.collect()


os.register_at_fork(before=_collect_dead_grpcio_objects)


@pytest.hookimpl(tryfirst=True)  # before -m looks at the marks
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    leave_unsampled_cases_to_the_gate(items)
    adjusted = set()  # The items of a parametrized test share one function.
    for item in items:
        test = getattr(item, "obj", None)
        test = getattr(test, "__func__", test)
        if test is None or not is_hypothesis_test(test) or item.get_closest_marker("counted") is not None:
            continue
        item.add_marker("counted")
        if test not in adjusted:
            adjusted.add(test)
            asked = getattr(test, "_hypothesis_internal_use_settings", settings.default)
            test._hypothesis_internal_use_settings = settings(
                asked,
                max_examples=max(1, asked.max_examples * EXAMPLES_PERCENT // 100),
                suppress_health_check={*asked.suppress_health_check, HealthCheck.too_slow},
            )


def pytest_configure(config: pytest.Config) -> None:
    """Keep what commands remember, such as the keyring of private clusters, out of the user's home folder."""
    state = tempfile.TemporaryDirectory(prefix="nokv-state-")
    config.add_cleanup(state.cleanup)
    os.environ["XDG_STATE_HOME"] = state.name


def pytest_sessionstart() -> None:
    begin_startup()


def pytest_collection_finish() -> None:
    end_startup()  # Otherwise every garbage collection would traverse all modules and tests.


@pytest.fixture(autouse=True, scope="module")
def _own_logging() -> Iterator[None]:
    """Remove the log handlers that in-process server commands leave behind, because pytest closes their stream."""
    root = logging.getLogger()
    level = root.level
    yield
    root.handlers[:] = [handler for handler in root.handlers if type(handler) is not logging.StreamHandler]
    root.setLevel(level)


@pytest.fixture
def shared_path() -> Iterator[Path]:
    """Yield an empty directory that other users can access.

    The parent of `tmp_path` is private to this user and shared by all tests, so its mode must not change.
    """
    with tempfile.TemporaryDirectory(prefix="nokv-") as name:
        Path(name).chmod(0o755)
        yield Path(name)


@pytest.fixture
def memory_path(tmp_path: Path) -> Iterator[Path]:
    """Yield an empty directory on tmpfs, or `tmp_path` if the machine has no tmpfs with enough room.

    This is for tests that bound a pause or rely on a short lease. A single sync on a shared disk can take longer.
    """
    if not TMPFS.is_dir() or shutil.disk_usage(TMPFS).free < TMPFS_FREE_BYTES_MIN:
        yield tmp_path
        return
    with tempfile.TemporaryDirectory(prefix="nokv-", dir=TMPFS) as name:
        yield Path(name)

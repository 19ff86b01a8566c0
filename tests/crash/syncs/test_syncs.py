"""Real processes keep their promises after a power loss at any sync, and break them if a sync is removed."""

import functools
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.crash.syncs import recorder, sites
from tests.crash.syncs.needed import BY_SCENARIO, BY_TEST, NOT_NEEDED
from tests.crash.syncs.replay import Replay
from tests.crash.syncs.scenarios import SCENARIOS

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
pytestmark = [pytest.mark.long(ci=True), pytest.mark.skipif(sys.platform != "linux", reason="needs LD_PRELOAD")]

# The syncs of compiled code: each system call as a whole, and that of value files.
COMPILED = {
    "fsync": ("directory", lambda event: event.call == "fsync"),
    "fdatasync": ("directory", lambda event: event.call == "fdatasync"),
    "msync": ("burst", lambda event: event.call == "msync"),
    "value file": ("directory", lambda event: event.path.endswith(".val")),
}


def record(scenario, folder):
    """Run a scenario in a new process, and return a Replay of its syncs."""
    library = f"{folder}/report_syncs.so"
    if not os.path.exists(library):
        subprocess.run(["cc", "-shared", "-fPIC", "-o", library, HERE / "report_syncs.c"], check=True)
    shutil.rmtree(f"{folder}/disk", ignore_errors=True)
    os.mkdir(f"{folder}/disk")
    Path(folder, "trace").write_bytes(b"")
    environment = os.environ | {
        recorder.VARIABLE: folder,
        "LD_PRELOAD": f"{os.environ.get('LD_PRELOAD', '')} {library}",
        "PYTHONPATH": os.pathsep.join([str(HERE / "startup"), str(ROOT)]),
    }
    command = [sys.executable, "-m", "tests.crash.syncs.scenarios", scenario]
    done = subprocess.run(command, cwd=f"{folder}/disk", env=environment, capture_output=True, text=True)
    assert done.returncode == 0 and "Traceback" not in done.stderr, done.stderr
    return Replay(list(recorder.read_trace(folder)), f"{folder}/after")


@pytest.fixture(scope="module")
def recorded():
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        yield functools.partial(record, folder=os.path.realpath(folder))


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_power_loss(recorded, scenario):
    """The process cannot see a sync, so removing it from the trace equals removing it from the code."""
    replay = recorded(scenario)
    assert replay.find_loss() is None
    planted = {name: is_removed for name, (where, is_removed) in COMPILED.items() if where == scenario}
    for site in BY_SCENARIO.get(scenario, ()):
        planted[site] = lambda event, site=site: sites.all_sites()[site] in event.stack
    unnoticed = [name for name, is_removed in planted.items() if replay.find_loss(is_removed) is None]
    assert not unnoticed


def test_every_sync_is_listed():
    """A new sync needs a line in needed.py, with a test that fails without it."""
    listed = [*(site for group in BY_SCENARIO.values() for site in group), *BY_TEST, *NOT_NEEDED]
    assert sorted(listed) == sorted(sites.all_sites())


@pytest.mark.long(ci=False)
@pytest.mark.parametrize("site", BY_TEST)
def test_the_listed_test_fails_without_the_sync(site, tmp_path):
    command = [sys.executable, "-m", sites.__name__, "-x", "--gate", f"--basetemp={tmp_path}/run", BY_TEST[site]]
    done = subprocess.run(command, cwd=ROOT, env=os.environ | {sites.VARIABLE: site}, capture_output=True, text=True)
    assert done.returncode == pytest.ExitCode.TESTS_FAILED and "FAILED" in done.stdout, done.stdout

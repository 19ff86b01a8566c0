"""Real processes keep their promises after a power loss at any sync, and break them if a sync is removed.

If a sync fails, they report no success that depends on it.
"""

import functools
import json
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
from tests.crash.syncs.scenarios import REPORTED, SCENARIOS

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

# The gate lets the syncs fail that are nearest to the system calls. The others fail at night.
FAILING_IN_GATE = ("env/files.py", "env/whole.py:replacing", "backup/storage.py", "engine/shared/writer.py")


def record(scenario, folder, failing=()):
    """Run a scenario in a new process, and return a Replay of its syncs. Those with all `failing` callers fail."""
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
    if failing:
        environment[recorder.FAILING] = json.dumps(failing)
    command = [sys.executable, "-m", "tests.crash.syncs.scenarios", scenario]
    done = subprocess.run(command, cwd=f"{folder}/disk", env=environment, capture_output=True, text=True)
    if failing:
        assert done.returncode in (0, REPORTED), done.stderr
    else:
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


def first_failure(replay):
    return next((number for number, event in enumerate(replay.events) if event.has_failed), None)


@pytest.mark.parametrize(
    ("scenario", "site"),
    [
        pytest.param(scenario, site, marks=pytest.mark.long(ci=site.startswith(FAILING_IN_GATE)))
        for scenario, group in BY_SCENARIO.items()
        for site in group
    ],
)
def test_a_failed_sync_is_no_success(recorded, scenario, site):
    """The scenario needs this sync. If the error were swallowed, it would go on to a promise that does not hold."""
    replay = recorded(scenario, failing=[sites.all_sites()[site]])
    assert (first := first_failure(replay)) is not None
    assert replay.find_loss(first=first) is None


# An exit has no caller to report to, and a cluster would wait for its store in each run. A cache with a size limit
# takes a failed sync for damage, which costs only entries, and goes on.
@pytest.mark.parametrize("scenario", [name for name in SCENARIOS if name not in ("unclosed", "store", "cache")])
@pytest.mark.long(ci=False)
@pytest.mark.timeout(1800)
def test_no_caller_swallows_a_failed_sync(recorded, scenario):
    """Each chain of calls that leads to a sync fails in turn, which includes the syncs of compiled code."""
    events = recorded(scenario).events
    chains = {tuple(each for each in event.stack if each[0].startswith(f"{sites.PACKAGE}/")) for event in events}
    losses = {}
    for callers in sorted(filter(None, chains)):
        replay = recorded(scenario, failing=callers)
        if (first := first_failure(replay)) is not None:  # Another thread may have done this sync now.
            losses[callers] = replay.find_loss(first=first)
    found = [f"{callers}: {loss}" for callers, loss in losses.items() if loss]
    assert losses and not found, "\n".join(found)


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

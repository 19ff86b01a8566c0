"""Ordinary programs behave on this checkout as on the previous release.

Each script in `programs` runs on both with the seed NOKV_TEST_SEED. A new exception, another result, or twice the disk
use, peak memory or cache misses fails, unless `ANNOUNCED` lists the case. NOKV_COMPARE=0.8.0,0.9.0 compares two
releases instead.
"""

import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from tests.support.releases import PREVIOUS, environment_of

SEED = os.environ.get("NOKV_TEST_SEED", "0")
PROGRAMS = ["records", "text", "frames", "short_runs", "pauses", "pools", "rollback"]

# Patterns of the cases whose change the changelog announces. Such a case may be refused with UsageError, and a wrong
# result may become a right one. Empty this list after a release.
ANNOUNCED: list[str] = []

# A child inherits the peak memory of its parent, so this small process stands between pytest and the program.
MEASURE = """
import resource, subprocess, sys
subprocess.run(sys.argv[1:], stdout=sys.stderr, check=True, timeout=600)
print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)
"""


@dataclass
class Outcome:
    """The result, the exception or the cost of one case. `wrong` says that the program expected another result."""

    result: str | None = None
    wrong: bool = False
    error: str | None = None
    message: str = ""
    cost: int | None = None


def run(program: str, environments: list[Path], folder: Path) -> dict[str, Outcome]:
    """Run a program once in each environment, in the same folder, and return its cases."""
    folder.mkdir()
    script = Path(__file__).with_name("programs") / f"{program}.py"
    variables = {name: value for name, value in os.environ.items() if not name.startswith(("NOKV_", "PYTHON"))}
    variables["PYTHONHASHSEED"] = SEED
    outcomes = {}
    for number, environment in enumerate(environments):
        command = [sys.executable, "-S", "-c", MEASURE, environment / "bin/python", script, SEED, str(number)]
        with open(folder.with_suffix(".log"), "a") as log:
            done = subprocess.run(command, cwd=folder, env=variables, stdout=subprocess.PIPE, stderr=log, check=False)
        assert done.returncode == 0, Path(log.name).read_text()[-3000:]
        outcomes[f"peak memory #{number}"] = Outcome(cost=int(done.stdout))
    for line in (folder / "report.jsonl").read_text().splitlines():
        case, fields = json.loads(line)
        assert case not in outcomes
        outcomes[case] = Outcome(**fields)
    return outcomes


def regression(old: Outcome, new: Outcome | None, *, listed: bool) -> str | None:
    """Describe how `new` breaks a program that has seen `old`, or return None. `listed` refers to `ANNOUNCED`."""
    if new is None:
        return "is no longer reached"
    if old.cost is not None:
        return f"costs {new.cost} instead of {old.cost}" if new.cost >= 2 * old.cost else None
    if new.error is not None:
        is_excused = new.error == old.error or (listed and new.error == "UsageError")
        return None if is_excused else f"raises {new.error}: {new.message:.300}"
    if old.error is not None:
        return f"returns a wrong result instead of raising: {new.result:.300}" if new.wrong else None
    if new.result == old.result or (listed and old.wrong and not new.wrong):
        return None
    start = max(0, len(os.path.commonprefix([old.result, new.result])) - 40)  # noqa: RUF071  (these are not paths)
    return f"returns {new.result[start:]:.150} instead of {old.result[start:]:.150}"


def compare(program: str, earlier: Path, later: Path, folder: Path) -> list[str]:
    """Return the regressions that a program shows."""
    runs = [later, earlier, later] if program == "rollback" else [later]
    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(run, program, [earlier] * len(runs), folder / "earlier")
        new = run(program, runs, folder / "later")
        old = running.result()
    errors = {case: outcome.message for case, outcome in old.items() if outcome.error}
    assert len(errors) < len(old) / 2, f"the program hardly works on the earlier release: {errors}"
    found = []
    for case, outcome in old.items():
        listed = any(fnmatchcase(case, pattern) for pattern in ANNOUNCED)
        if problem := regression(outcome, new.get(case), listed=listed):
            found.append(f"{case}: {problem}")
    return found


@pytest.mark.e2e
@pytest.mark.long(ci=True)
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("program", PROGRAMS)
def test_a_program_behaves_as_on_the_previous_release(program: str, tmp_path: Path) -> None:
    if versions := os.environ.get("NOKV_COMPARE"):
        earlier, later = map(environment_of, versions.split(","))
    else:
        earlier, later = environment_of(PREVIOUS), Path(sys.prefix)
    if found := compare(program, earlier, later, tmp_path):
        pytest.fail("\n".join([f"NOKV_TEST_SEED={SEED}, with the output in {tmp_path}:", *found]), pytrace=False)


@pytest.mark.parametrize(
    ("old", "new", "fails", "fails_if_listed"),
    [
        (Outcome("1"), Outcome("1"), False, False),
        (Outcome("1"), Outcome("2"), True, True),
        (Outcome("1"), Outcome(error="UsageError"), True, False),
        (Outcome("1"), Outcome(error="TypeError"), True, True),
        (Outcome("1"), None, True, True),
        (Outcome("1", wrong=True), Outcome("2"), True, False),
        (Outcome("1", wrong=True), Outcome("2", wrong=True), True, True),
        (Outcome(error="UsageError"), Outcome("1"), False, False),
        (Outcome(error="UsageError"), Outcome("1", wrong=True), True, True),
        (Outcome(error="UsageError"), Outcome(error="TypeError"), True, True),
        (Outcome(cost=10), Outcome(cost=19), False, False),
        (Outcome(cost=10), Outcome(cost=20), True, True),
    ],
)
def test_only_corrections_and_refusals_are_excused(
    old: Outcome, new: Outcome, fails: bool, fails_if_listed: bool
) -> None:
    assert bool(regression(old, new, listed=False)) == fails
    assert bool(regression(old, new, listed=True)) == fails_if_listed

"""The rules of the CI gate, tried on small test files."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PRELUDE = "import subprocess, sys, pytest\n"
CITATION = re.compile(r"`(tests/[\w./-]+\.py(?:::\w+)?)`( \(nightly\))?")


def run(pytester, source, *options):
    pytester.makeini("[pytest]\nmarkers =\n  long\n")
    pytester.makepyfile(test_case=PRELUDE + source)
    return pytester.runpytest_inprocess("--disable-plugin-autoload", "-p", "tests.gate", *options)


@pytest.mark.parametrize(
    "source",
    [
        "def test_it():\n    pytest.skip('no btrfs')",
        "@pytest.mark.skipif(True, reason='no strace')\ndef test_it():\n    pass",
        "pytest.importorskip('no_such_module')\ndef test_it():\n    pass",
        "@pytest.mark.xfail\ndef test_it():\n    assert False",
    ],
)
def test_an_unlisted_skip_fails(pytester, source):
    assert run(pytester, source).ret in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED)
    assert run(pytester, source, "--strict-skips").ret in (pytest.ExitCode.TESTS_FAILED, pytest.ExitCode.INTERRUPTED)


@pytest.mark.parametrize("variable", ["CI", "BUILD_NUMBER"])
def test_a_failed_comparison_is_not_diffed_on_a_ci_service(pytester, monkeypatch, variable):
    monkeypatch.setenv(variable, "true")
    result = run(pytester, "def test_it():\n    assert {1: 'a', 2: 'b'} == {1: 'a', 2: 'c'}")
    result.stdout.fnmatch_lines(["*{2: 'b'} != {2: 'c'}*"])
    result.stdout.no_fnmatch_line("*Full diff*")


def test_the_marks_choose_the_tests_of_the_gate(pytester):
    source = (
        "def test_short(): pass\n"
        "@pytest.mark.long(ci=True)\ndef test_in_the_gate(): pass\n"
        "@pytest.mark.long(ci=False)\ndef test_nightly(): assert False\n"
        "@pytest.mark.long\ndef test_nightly_by_default(): assert False\n"
        "@pytest.mark.long\nclass TestNightly:\n"
        "    @pytest.mark.long(ci=True)\n    def test_exception(self): pass\n"
    )
    run(pytester, source, "--gate").assert_outcomes(passed=3)
    run(pytester, source, "--gate", "-m", "long").assert_outcomes(passed=2)
    source += "@pytest.mark.counted\ndef test_repeated_more_often(): pass\n"
    run(pytester, source, "--nightly").assert_outcomes(passed=1, failed=2)


@pytest.mark.long(ci=True)
def test_the_gate_runs_each_test_that_a_guarantee_cites():
    """The page must say "(nightly)" after a test of which the gate runs no case, and only after such a test."""
    citations = CITATION.findall((ROOT / "docs/internals/guarantee_tests.md").read_text())
    files = sorted({test.partition("::")[0] for test, _ in citations})
    command = [sys.executable, "-m", "pytest", "--gate", "--collect-only", "--verbosity=-1", "--assert=plain", *files]
    cases = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True).stdout.splitlines()
    in_gate = {case.partition(separator)[0] for case in cases if "::" in case for separator in ("::", "[")}
    assert len(citations) > 100
    assert [test + nightly for test, nightly in citations if (test in in_gate) == bool(nightly)] == []


def test_the_report_of_costs_counts_child_processes(pytester):
    child = "import time\nwhile time.process_time() < 0.2: pass"
    source = f"def test_cheap(): pass\ndef test_costly(): subprocess.run([sys.executable, '-c', {child!r}])"
    result = run(pytester, source, "-p", "tests.costs", "--costs", "--costs-file=costs")
    result.stdout.fnmatch_lines(["*most expensive files", "* s  test_case.py", "The run took * of processor time."])
    costs = [line.split() for line in (pytester.path / "costs").read_text().splitlines()]
    assert {test: float(used_s) for used_s, _, test in costs}["test_case.py::test_costly"] > 0.15


def test_the_quick_run_starts_no_process(pytester):
    source = "def test_pure():\n    pass\ndef test_process():\n    subprocess.run(['touch', 'started'])"
    run(pytester, source, "--no-processes").assert_outcomes(passed=1, skipped=1)
    assert not (pytester.path / "started").exists()


def test_the_skipped_tests_can_be_run_later(pytester):
    source = "def test_runs(): pass\n@pytest.mark.parametrize('n', 'ab')\ndef test_skips(n): pytest.skip('no root')"
    run(pytester, source, "--skips-file=skips").assert_outcomes(passed=1, skipped=2)
    run(pytester, source, "@skips").assert_outcomes(skipped=2)


def test_a_failure_on_a_thread_fails_its_test(pytester, pytestconfig):
    source = (
        "import threading\ndef check(): assert False\n"
        "def test_it():\n    thread = threading.Thread(target=check)\n    thread.start()\n    thread.join()"
    )
    filters = [f"-W{line}" for line in pytestconfig.getini("filterwarnings")]
    run(pytester, source, *filters).assert_outcomes(failed=1)

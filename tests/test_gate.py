"""The rules of the CI gate, tried on small test files."""

import pytest

PRELUDE = "import subprocess, sys, pytest\ne2e = pytest.mark.e2e\n"
LATE = "@e2e\ndef test_late():\n    raise subprocess.TimeoutExpired('server', 1)\n"


def run(pytester, source, *options):
    pytester.makeini("[pytest]\nmarkers =\n  e2e\n  long\n")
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


def test_a_timeout_of_a_real_process_may_be_retried(pytester):
    assert run(pytester, LATE, "--late-file=late").ret == pytest.ExitCode.TESTS_FAILED
    assert (pytester.path / "late").read_text() == "test_case.py::test_late\n"


@pytest.mark.parametrize(
    "other",
    [
        "@e2e\ndef test_wrong_value():\n    assert 1 == 2",
        "def test_without_processes():\n    raise TimeoutError",
        "@e2e\ndef test_x(tmp_path):\n    (tmp_path / 's.log').write_text('InvariantError')\n    raise TimeoutError",
        "@e2e\ndef test_hidden():\n    try:\n        assert 1 == 2\n    finally:\n        raise TimeoutError",
        "@e2e\n@pytest.mark.parametrize('n', range(3))\ndef test_many(n):\n    raise TimeoutError",
    ],
)
def test_nothing_is_retried_after_any_other_failure(pytester, other):
    assert run(pytester, LATE + other, "--late-file=late").ret == pytest.ExitCode.TESTS_FAILED
    assert (pytester.path / "late").read_text() == ""


def test_ci_runs_the_cited_and_the_marked_long_tests(pytester):
    (pytester.mkdir("docs") / "guarantees.md").write_text("`tests/test_a.py::test_cited` `tests/test_a.py::test_slow`")
    (pytester.mkdir("tests") / "test_a.py").write_text(
        "import pytest\n"
        "@pytest.mark.long\ndef test_cited(): pass\n"
        "@pytest.mark.long(ci=True)\ndef test_marked(): pass\n"
        "@pytest.mark.long(ci=False)\ndef test_slow(): assert False\n"
        "@pytest.mark.long\ndef test_nightly(): assert False\n"
    )
    run(pytester, LATE, "--long-in-ci", "--import-mode=importlib").assert_outcomes(passed=2)


def test_the_quick_run_starts_no_process(pytester):
    source = "def test_pure():\n    pass\ndef test_process():\n    subprocess.run(['touch', 'started'])"
    run(pytester, source, "--no-processes").assert_outcomes(passed=1, skipped=1)
    assert not (pytester.path / "started").exists()

"""A pytest plugin with the rules of the CI gate. `.ci/run` and `make test-quick` turn them on.

`--strict-skips` fails a skipped test unless `ALLOWED_SKIPS` lists it.
`--late-file` names the tests that may run once more because they only waited too long for real processes.
`--no-processes` skips a test as soon as it tries to start a process.
`--long-in-ci` selects the long tests that CI runs: those that docs/guarantees.md cites, unless `ci=` in a mark decides.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Generator
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import pytest

from nokv.errors import DeadlineExceeded

ALLOWED_SKIPS: dict[str, str] = {
    # A pattern of test ids, and the reason with which those tests skip.
    "tests/raft/test_peer_cases.py::*": "the peer's cases are not here",  # Third-party files are not in the repository.
    "tests/unit/engine/test_bad_input.py::test_a_table_that_may_not_be_read": "root reads everything",
    "tests/unit/migrate/test_plan.py::test_an_unreadable_directory_is_an_error": "root reads everything",
    "tests/unit/engine/test_cold_reads.py::test_on_a_slow_file_system*": "this process cannot mount FUSE",
    "tests/redis_gateway/test_back_ends.py::*_of_redis_8*": "REDIS_8_SERVER does not name",
    "*": "the sanitizer's allocator is measured",  # These tests run in every stage except the one with ASan.
}

LATE_TESTS_MAX = 3
"""If more tests than this time out in one run, the cause is not a moment of load, and none of them runs again."""

_PROCESS_EVENTS = frozenset({"subprocess.Popen", "os.fork", "os.forkpty", "os.posix_spawn", "os.system"})
_CRASH = re.compile(r"Traceback \(most recent call last\)|Fatal Python error|InvariantError|Corruption")
_CITATION = re.compile(r"`(tests/[\w./-]+\.py(?:::\w+)?)`")


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("gate")
    group.addoption("--strict-skips", action="store_true", help="Fail a skipped test unless it is in ALLOWED_SKIPS.")
    group.addoption("--late-file", type=Path, help="If every failure was a timeout, write the test ids to this file.")
    group.addoption("--no-processes", action="store_true", help="Skip the tests that start processes.")
    group.addoption("--long-in-ci", action="store_true", help="Select the long tests that CI runs.")


def pytest_configure(config: pytest.Config) -> None:
    # With either variable, pytest explains a failed comparison with a full diff. For large values that takes minutes,
    # so a timeout hides the failure, and tests that expect the failure time out.
    for name in ("CI", "BUILD_NUMBER"):
        os.environ.pop(name, None)
    if config.getoption("strict_skips"):
        config.pluginmanager.register(StrictSkips())
    if config.getoption("late_file"):
        config.pluginmanager.register(LateTests(config.getoption("late_file")))
    if config.getoption("no_processes"):
        config.pluginmanager.register(NoProcesses())


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not config.getoption("long_in_ci"):
        return
    cited = set(_CITATION.findall((config.rootpath / "docs" / "guarantees.md").read_text()))

    def selected(item: pytest.Item) -> bool:
        marks = list(item.iter_markers("long"))
        names = {item.nodeid.partition("[")[0], item.nodeid.partition("::")[0]}
        choices = [mark.kwargs["ci"] for mark in marks if "ci" in mark.kwargs]
        return bool(marks) and (choices[0] if choices else bool(cited & names))

    items[:] = filter(selected, items)


def pytest_collection_finish() -> None:
    # Some tests start pytest for another project, which does not know these options.
    os.environ.pop("PYTEST_ADDOPTS", None)


class StrictSkips:
    """Turns skips into failures, for single tests and for whole modules."""

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        self._judge(report)
        return report

    @pytest.hookimpl(wrapper=True)
    def pytest_make_collect_report(self) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
        report = yield
        self._judge(report)
        return report

    @staticmethod
    def _judge(report: pytest.TestReport | pytest.CollectReport) -> None:
        if not report.skipped:
            return
        expected_failure = vars(report).pop("wasxfail", None)
        reason = report.longrepr[2] if expected_failure is None else f"xfail: {expected_failure}"
        if not any(fnmatchcase(report.nodeid, tests) and why in reason for tests, why in ALLOWED_SKIPS.items()):
            report.outcome = "failed"
            report.longrepr = f"{reason}\nInstall what this test needs in .ci/install, or list it in tests/gate.py."


class LateTests:
    """Finds the failures that may be retried: timeouts of tests with real processes, with no sign of a crash.

    Failed assertions never qualify, even if they are about time, because a lost write can look the same.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._failures: dict[str, bool] = {}

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(
        self, item: pytest.Item, call: pytest.CallInfo[None]
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if report.failed and call.excinfo is not None and item.get_closest_marker("e2e"):
            # pytest-xdist sends the report's attributes to the controlling process.
            report.only_late = _is_timeout(call.excinfo.value) and not _shows_a_crash(item, report)
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        if report.failed:
            late = getattr(report, "only_late", False)
            self._failures[report.nodeid] = late and self._failures.get(report.nodeid, True)

    pytest_collectreport = pytest_runtest_logreport

    def pytest_sessionfinish(self, session: pytest.Session, exitstatus: int) -> None:
        if hasattr(session.config, "workerinput"):
            return
        complete = exitstatus == pytest.ExitCode.TESTS_FAILED and not session.shouldfail
        late = complete and all(self._failures.values()) and len(self._failures) <= LATE_TESTS_MAX
        self._path.write_text("".join(f"{test}\n" for test in self._failures) if late else "")


def _is_timeout(error: BaseException | None) -> bool:
    """Return True if `error` is a timeout that was not raised while another kind of failure was being handled."""
    if not isinstance(error, subprocess.TimeoutExpired | TimeoutError | DeadlineExceeded):
        return False
    while (error := error.__cause__ or error.__context__) is not None:
        if isinstance(error, AssertionError | pytest.fail.Exception):
            return False
    return True


def _shows_a_crash(item: pytest.Item, report: pytest.TestReport) -> bool:
    """Return True if the test's output, or the log of a process that it could reach, reports a crash."""
    texts = [text for _, text in report.sections]
    for value in getattr(item, "funcargs", {}).values():
        directory = value if isinstance(value, Path) else getattr(value, "directory", None)
        if isinstance(directory, Path):
            texts += [log.read_text(errors="replace") for log in directory.rglob("*.log") if log.is_file()]
    return any(map(_CRASH.search, texts))


class NoProcesses:
    """Skips a test at the moment when it, or one of its fixtures, tries to start a process."""

    def __init__(self) -> None:
        self._in_test = False
        sys.addaudithook(self._audit)

    def _audit(self, event: str, _arguments: tuple[Any, ...]) -> None:
        if event in _PROCESS_EVENTS and self._in_test:
            pytest.skip("starts a process")

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self) -> Generator[None, object, object]:
        self._in_test = True
        try:
            return (yield)
        finally:
            self._in_test = False

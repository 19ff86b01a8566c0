"""A pytest plugin with the rules of the CI gate. `.ci/run` and `make test-quick` turn them on.

`--strict-skips` fails a skipped test unless `ALLOWED_SKIPS` lists it.
`--skips-file FILE` lists the skipped tests, so that `pytest @FILE` can run them in another environment.
`--no-processes` skips a test as soon as it tries to start a process.
`--gate` leaves out the long tests, except those whose closest mark with a `ci` argument says `long(ci=True)`.
`--nightly` keeps the tests that `--gate` leaves out, and the counted ones, which do more at night.
`--adapters` also collects tests/adapters, which needs requirements/adapters.txt.
"""

import os
import sys
from collections.abc import Generator
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import pytest

ALLOWED_SKIPS: dict[str, str] = {
    # A pattern of test ids, and the reason with which those tests skip.
    "tests/unit/cluster/raft/test_peer_cases.py::*": "the peer's cases are not here",  # They are third-party files.
    "tests/unit/engine/test_bad_input.py::test_a_table_that_may_not_be_read": "root reads everything",
    "tests/unit/admin/promotion/test_plan.py::test_an_unreadable_directory_is_an_error": "root reads everything",
    "tests/unit/engine/test_cold_reads.py::test_on_a_slow_file_system*": "this process cannot mount FUSE",
    "tests/e2e/redis_gateway/test_back_ends.py::*_of_redis_8*": "REDIS_8_SERVER does not name",
    "tests/unit/cache/test_modern_python.py::*": "needs Python 3.15",  # The stage `newest` runs them.
    "*": "the sanitizer's allocator is measured",  # These tests run in every stage except the one with ASan.
}

_PROCESS_EVENTS = frozenset({"subprocess.Popen", "os.fork", "os.forkpty", "os.posix_spawn", "os.system"})


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("gate")
    group.addoption("--strict-skips", action="store_true", help="Fail a skipped test unless it is in ALLOWED_SKIPS.")
    group.addoption("--skips-file", type=Path, help="Write the ids of the skipped tests to a file.")
    group.addoption("--no-processes", action="store_true", help="Skip the tests that start processes.")
    group.addoption("--gate", action="store_true", help="Leave out the long tests that run only at night.")
    group.addoption("--nightly", action="store_true", help="Leave out the tests that would only repeat the gate.")
    group.addoption("--adapters", action="store_true", help="Also collect the tests of zarr and LangGraph.")


def pytest_configure(config: pytest.Config) -> None:
    # With either variable, pytest explains a failed comparison with a full diff. For large values that takes minutes,
    # so a timeout hides the failure, and tests that expect the failure time out.
    for name in ("CI", "BUILD_NUMBER"):
        os.environ.pop(name, None)
    if config.getoption("strict_skips"):
        config.pluginmanager.register(StrictSkips())
    if config.getoption("no_processes"):
        config.pluginmanager.register(NoProcesses())


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if collection_path == Path(__file__).with_name("adapters") and not config.getoption("adapters"):
        return True
    return None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.getoption("gate"):
        items[:] = filter(_is_in_gate, items)
    if config.getoption("nightly"):
        items[:] = [item for item in items if item.get_closest_marker("counted") or not _is_in_gate(item)]


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if (path := config.getoption("skips_file")) and not hasattr(config, "workerinput"):
        # The parameters are left out, because they may depend on the environment.
        tests = {report.nodeid.partition("[")[0] for report in terminalreporter.stats.get("skipped", [])}
        path.write_text("".join(f"{test}\n" for test in sorted(tests)))


def _is_in_gate(item: pytest.Item) -> bool:
    marks = list(item.iter_markers("long"))
    return next((mark.kwargs["ci"] for mark in marks if "ci" in mark.kwargs), not marks)


def pytest_collectstart() -> None:
    # Some tests start pytest for another project, which does not know these options. The variable goes before any test
    # module is imported, because those may copy the environment.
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

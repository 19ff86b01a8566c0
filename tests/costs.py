"""A pytest plugin that reports what the tests cost.

`--costs` ends the run with its time and its most expensive files. `--costs-file` writes one line for each test.

Processor time includes the processes that a test has started and waited for. A server that a module's fixture starts
therefore counts for the module's last test, and a daemon that has left its parent does not count.
"""

import os
import time
from collections import Counter
from collections.abc import Generator
from pathlib import Path

import pytest

FILES_SHOWN = 10


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("costs")
    group.addoption("--costs", action="store_true", help="End with the time of the run and its most expensive files.")
    group.addoption("--costs-file", type=Path, help="Write the processor time and the duration of each test to a file.")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("costs") or config.getoption("costs_file"):
        config.pluginmanager.register(Costs(config))


def processor_time_s() -> float:
    """Return the processor time of this process, and of all descendants that have been waited for."""
    times = os.times()
    return time.process_time() + times.children_user + times.children_system


class Costs:
    """Measures each test in the process that runs it, and adds up the results in the process that reports."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._began_s = time.monotonic()
        self._before_test_s = 0.0
        self._processor_s: Counter[str] = Counter()
        self._duration_s: Counter[str] = Counter()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self) -> Generator[None, object, object]:
        self._before_test_s = processor_time_s()
        return (yield)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if report.when == "teardown":
            # pytest-xdist sends the report's attributes to the controlling process.
            report.processor_s = processor_time_s() - self._before_test_s
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._processor_s[report.nodeid] += getattr(report, "processor_s", 0.0)
        self._duration_s[report.nodeid] += report.duration

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if hasattr(self._config, "workerinput"):
            return
        if path := self._config.getoption("costs_file"):
            tests = self._processor_s.most_common()
            path.write_text("".join(f"{used:.3f}\t{self._duration_s[test]:.3f}\t{test}\n" for test, used in tests))
        if self._config.getoption("costs"):
            for line in self._summary():
                terminalreporter.write_line(line)

    def _summary(self) -> list[str]:
        processor_s, duration_s = _by_file(self._processor_s), _by_file(self._duration_s)
        lines = ["", "processor  duration  most expensive files"]
        for path, used_s in processor_s.most_common(FILES_SHOWN):
            lines.append(f"{used_s:7.1f} s {duration_s[path]:7.1f} s  {path}")
        minutes, seconds = divmod(round(time.monotonic() - self._began_s), 60)
        lines.append(f"The run took {minutes} min {seconds} s, and {processor_time_s():.0f} s of processor time.")
        return lines


def _by_file(by_test: Counter[str]) -> Counter[str]:
    by_file: Counter[str] = Counter()
    for test, seconds in by_test.items():
        by_file[test.partition("::")[0]] += seconds
    return by_file

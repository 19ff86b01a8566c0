"""A fault drill on a local cluster: predict the effects of a fault, inject it, observe the effects, and undo it.

    drill = Drill("c", "kill", "store-1")   # changes nothing; drill.report() lists the expected effects
    drill.run()                             # True if they all occurred; drill.report() has their delays

One thread runs a drill. Any thread may call `report` and `end`.
"""

import datetime
import getpass
import json
import os
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from nokv.env.files import OsFiles
from nokv.env.ownership import check_replaceable
from nokv.errors import NoKVError, UsageError
from nokv.local.cluster import LocalCluster
from nokv.local.expectations import Expectation, Observer
from nokv.local.faults import check_fault, inflict
from nokv.local.reports import DrillReport, DrillStepRow

LOG = "drills.log"
HOLD_S, HOLD_S_MAX = 8.0, 120.0
"""The default and the maximum of `hold_s`, the time for which a fault lasts at least."""
STEP_S_MAX = 30.0
"""An expected effect that is not seen within this time counts as missed."""
POLL_S = 0.05


@dataclass(slots=True)
class DrillStep:
    """One expected effect of a fault, and what was observed."""

    expected: str
    state: str = "waiting"  # It ends as "seen", as "missed", or as "skipped" if the drill ends first.
    seen: str = ""
    after_s: float | None = None
    """Seconds since the fault began, or for the last step since it was undone."""


class Drill:
    """One fault of one process. It lasts until all expected effects were seen, and at least `hold_s` seconds.

    `who` is the user name recorded in DIR/drills.log.
    """

    def __init__(self, directory: str | Path, fault: str, name: str, *, hold_s: float = HOLD_S, who: str = "") -> None:
        if not 0 <= hold_s <= HOLD_S_MAX:
            raise UsageError(f"a fault lasts from 0 to {HOLD_S_MAX:g} s, not {hold_s:g}")
        self._cluster = LocalCluster.load(directory)
        observer = Observer(self._cluster, check_fault(self._cluster, fault, name))
        self.fault, self.name, self.who = fault, name, who or _user()
        self.state = "planned"  # planned, running, recovering; then passed, failed or stopped
        self.error = ""
        self._hold_s = hold_s
        # The last step is checked after the fault has been undone, and all others while it lasts.
        self._steps = [(expected, DrillStep(expected.text)) for expected in (*observer.during(), observer.after())]
        self._ending = threading.Event()

    def report(self) -> DrillReport:
        steps = [
            DrillStepRow(expected=step.expected, state=step.state, seen=step.seen, after_s=step.after_s)
            for _, step in self._steps
        ]
        return DrillReport(
            fault=self.fault, process=self.name, who=self.who, state=self.state, error=self.error, steps=steps
        )

    def end(self) -> None:
        """Undo the fault now. Expected effects that have not been seen yet are marked as skipped."""
        self._ending.set()

    def run(self, on_step: Callable[[DrillStep], None] = lambda _step: None) -> bool:
        """Run the drill, and return True if it passed. The fault is undone even after an error or an interrupt.

        `on_step` is called for each step once its outcome is known.
        """
        try:
            with self._cluster.exclusive("drill.lock", "another drill runs on"):
                self.state = "running"
                self._log()  # do not run a drill that cannot be logged
                with inflict(self._cluster.directory, self.fault, self.name):
                    began = time.monotonic()
                    for expectation, step in self._steps[:-1]:
                        on_step(_await(expectation, step, began, self._ending))
                    self._ending.wait(began + self._hold_s - time.monotonic())
                self.state = "recovering"
                self._ending.clear()
                recovery, last_step = self._steps[-1]
                on_step(_await(recovery, last_step, time.monotonic(), self._ending))
        except (NoKVError, OSError) as error:
            self.error = str(error)
            raise
        finally:
            self._conclude()
        return self.state == "passed"

    def _conclude(self) -> None:
        """Decide the final state from the outcomes of the steps, and log it."""
        for _, step in self._steps:
            if step.state == "waiting":
                step.state = "skipped"
        states = {step.state for _, step in self._steps}
        if self.error or "missed" in states:
            self.state = "failed"
        else:
            self.state = "stopped" if "skipped" in states else "passed"
        self._log()

    def _log(self) -> None:
        """Append the report to the cluster's drills.log, after checking that this file is such a log."""
        now = datetime.datetime.now(datetime.UTC).isoformat(timespec="milliseconds")
        path = self._cluster.directory / LOG
        check_replaceable(OsFiles(), str(path), b'{"time": ')
        with open(path, "a", encoding="utf-8") as log:
            log.write(json.dumps({"time": now, **self.report()}) + "\n")


def _await(expectation: Expectation, step: DrillStep, began: float, ending: threading.Event) -> DrillStep:
    """Check the expectation until it holds, STEP_S_MAX have passed or the drill ends. Record that in `step`."""
    deadline = time.monotonic() + STEP_S_MAX
    while not ending.is_set():
        try:
            step.seen, state = expectation.check(), "seen"
        except NoKVError as error:
            if time.monotonic() < deadline:
                ending.wait(POLL_S)
                continue
            step.seen, state = str(error), "missed"
        step.after_s = round(time.monotonic() - began, 2)
        step.state = state
        return step
    step.state = "skipped"
    return step


def _user() -> str:
    try:
        return getpass.getuser()
    except KeyError, OSError:  # in a container, the user id may have no name
        return f"user {os.getuid()}"

"""The record of a demo or migration run, which is saved as summary.json."""

import contextlib
import time
from collections.abc import Callable, Iterator
from typing import cast

from nokv.admin.core.loop import is_interrupt
from nokv.local.reports import RunFacts, RunReport, StageRow


class Summary:
    """Records the stages of a run, and reports them to `say(line)` and to `show(label, bytes done, total)`.

    A `brief` summary says one line for each stage and each announcement, and no details."""

    def __init__(
        self,
        title: str,
        say: Callable[[str], None] = lambda _line: None,
        show: Callable[[str, int, int], None] = lambda _label, _done, _total: None,
        *,
        brief: bool = False,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self.title = title
        self.say = say
        self.is_repeated = False
        """True if the directory was in a cluster before this run, so that a summary of its promotion may exist."""
        self._show = show
        self._brief = brief
        self._monotonic = monotonic
        self._recalled: RunReport | None = None  # the report of an earlier run that this one only repeats
        self._most_done = 0  # the highest count of the current work, which a retry does not raise
        self._advanced = self._monotonic()  # when a stage last began, or that count rose
        self._started_at = _now_text()
        self._begun = self._monotonic()  # moved back by the duration of the runs that this one continues
        self.stages: list[StageRow] = []
        self.facts: RunFacts = {}
        self.error = ""

    @contextlib.contextmanager
    def stage(self, name: str, title: str) -> Iterator[dict[str, object]]:
        """Announce a stage, and record its duration and outcome. The body adds details to the yielded dict."""
        details: dict[str, object] = {}
        record: StageRow = {"name": name, "title": title, "ok": False, "duration_s": 0.0, "details": details}
        self.stages.append(record)
        begin = self._advanced = self._monotonic()
        self.say(f"{name:<8} {title}" if self._brief else f"\n=== {len(self.stages)}. {name}: {title}")
        self.progress(name, 0, 0)
        try:
            yield details
            record["ok"] = True
        except BaseException as error:
            self.error = f"{name}: {_describe(error)}"
            raise
        finally:
            record["duration_s"] = round(self._monotonic() - begin, 3)
            self.detail(f"{'ok' if record['ok'] else 'FAILED'} in {record['duration_s']:.2f} s")

    @contextlib.contextmanager
    def recording_errors(self) -> Iterator[None]:
        """Mark the run as failed if the body raises, even before the first stage or between two stages."""
        try:
            yield
        except BaseException as error:
            self.error = self.error or _describe(error)
            raise

    def detail(self, line: str) -> None:
        """Print a progress message for the current stage."""
        if not self._brief:
            self.announce(line)

    def announce(self, line: str) -> None:
        """Print a result of the current stage."""
        self.say(f"{self.stages[-1]['name']:<8} {line}" if self._brief else f"    {line}")

    def progress(self, label: str, done: int, total: int) -> None:
        """Show how far the current stage is. A count begins with `done` at 0. Any thread may call this."""
        if done > self._most_done:
            self._advanced = self._monotonic()
        self._most_done = max(self._most_done, done) if done else 0
        self._show(label, done, total)

    def stalled_s(self) -> float:
        """Return the time since a stage has begun or advanced. Work that is only repeated does not count."""
        return self._monotonic() - self._advanced

    def recall(self, report: RunReport) -> None:
        """Become the summary of a finished run, which this one only repeats."""
        self._take_over(report)
        self._recalled = report

    def resume(self, report: RunReport) -> None:
        """Continue the summary of the earlier runs. The stage `resume` separates theirs from those of this one."""
        self._take_over(report)
        title = "continue the earlier run"
        details: dict[str, object] = {"at": self._started_at}
        self.stages.append({"name": "resume", "title": title, "ok": True, "duration_s": 0.0, "details": details})
        self._started_at = report["started_at"]
        self._begun -= report["duration_s"]

    def _take_over(self, report: RunReport) -> None:
        self.stages = list(report["stages"])
        known = RunFacts.__required_keys__ | RunFacts.__optional_keys__
        facts = {name: value for name, value in report.items() if name in known}
        self.facts.update(cast(RunFacts, facts))

    def achieved(self) -> RunReport:
        """Return the report for `resume`. It leaves out a stage that has failed, because the next run repeats that."""
        return {**self.as_dict(), "stages": [stage for stage in self.stages if stage["ok"]]}

    @property
    def ok(self) -> bool:
        return not self.error and all(stage["ok"] for stage in self.stages)

    def as_dict(self) -> RunReport:
        if self._recalled is not None and self.ok:
            return self._recalled
        return {
            "title": self.title,
            "ok": self.ok,
            "error": self.error,
            "started_at": self._started_at,
            "duration_s": round(self._monotonic() - self._begun, 3),
            **self.facts,
            "stages": list(self.stages),
        }


def _now_text() -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())


def _describe(error: BaseException) -> str:
    return KeyboardInterrupt.__name__ if is_interrupt(error) else str(error) or type(error).__name__

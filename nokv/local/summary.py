"""The record of a demo or migration run, which is saved as summary.json."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator

from nokv.local.reports import RunFacts, RunReport, StageRow

__all__ = ["Summary"]


class Summary:
    """Records the stages of a run. `say(line)` is called with progress messages while a stage runs."""

    def __init__(self, title: str, say: Callable[[str], None] = lambda _line: None) -> None:
        self.title = title
        self.say = say
        self.started = time.time()
        self._clock = time.monotonic()
        self.stages: list[StageRow] = []
        self.facts: RunFacts = {}
        self.error = ""

    @contextlib.contextmanager
    def stage(self, name: str, title: str) -> Iterator[dict[str, object]]:
        """Announce a stage, and record its duration and outcome. The body adds details to the yielded dict."""
        details: dict[str, object] = {}
        record: StageRow = {"name": name, "title": title, "ok": False, "duration_s": 0.0, "details": details}
        self.stages.append(record)
        begin = time.monotonic()
        self.say(f"\n=== {len(self.stages)}. {name}: {title}")
        try:
            yield details
            record["ok"] = True
        except BaseException as error:
            self.error = f"{name}: {str(error) or type(error).__name__}"
            raise
        finally:
            record["duration_s"] = round(time.monotonic() - begin, 3)
            self.detail(f"{'ok' if record['ok'] else 'FAILED'} in {record['duration_s']:.2f} s")

    @contextlib.contextmanager
    def recording_errors(self) -> Iterator[None]:
        """Mark the run as failed if the body raises, even before the first stage or between two stages."""
        try:
            yield
        except BaseException as error:
            self.error = self.error or str(error) or type(error).__name__
            raise

    def detail(self, line: str) -> None:
        """Print a progress message for the current stage."""
        self.say(f"    {line}")

    @property
    def ok(self) -> bool:
        return not self.error and all(stage["ok"] for stage in self.stages)

    def as_dict(self) -> RunReport:
        return {
            "title": self.title,
            "ok": self.ok,
            "error": self.error,
            "started_at": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(self.started)),
            "duration_s": round(time.monotonic() - self._clock, 3),
            **self.facts,
            "stages": self.stages,
        }

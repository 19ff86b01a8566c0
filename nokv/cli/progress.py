"""The line on which a long command shows how far it is, and how long the rest will take."""

import sys
import threading
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Self

from nokv.cli.layout import columns, cut
from nokv.cli.output import counted, harmless, note, size_text
from nokv.env.threads import ShieldedThread

if TYPE_CHECKING:
    from nokv.api.types import Row

REDRAW_S = 0.25
BAR_WIDTH = 12


@dataclass(slots=True)
class Stage:
    """The progress of one kind of work. `total` may be an estimate, and is 0 if it is unknown."""

    label: str
    unit: str
    began_s: float
    first: int
    """The amount that was done at `began_s`. It does not count towards the rate."""
    done: int = 0
    total: int = 0
    rows: int = 0
    """Shown after the label, unless it is 0."""

    def text(self, now_s: float) -> str:
        """Return the line to show: a bar if the total is known, the label, the amount, the time and the rate."""
        elapsed_s = now_s - self.began_s
        rate = (self.done - self.first) / max(elapsed_s, 1e-3)
        unit = "" if self.unit == "bytes" else f" {self.unit}"

        bar = ""
        parts = []
        if self.total:
            total = max(self.total, self.done)
            bar = f"[{'#' * (BAR_WIDTH * self.done // total):<{BAR_WIDTH}}] {self.done / total:4.0%} "
            parts.append(f"{self._amount(self.done)} of {self._amount(total)}{unit}")
        elif self.done:
            parts.append(self._amount(self.done) + unit)

        # The time left can be estimated only while the work advances, and has not exceeded the total.
        if rate > 0 and self.done <= self.total:
            parts.append(f"{seconds_text((self.total - self.done) / rate)} left")
        else:
            parts.append(f"{seconds_text(elapsed_s)} so far")
        if rate >= 1:
            parts.append(f"{self._amount(rate)}/s")
        rows = f" {counted(self.rows, 'row')}" if self.rows else ""
        return f"{bar}{self.label}{rows}: {', '.join(parts)}"

    def _amount(self, amount: float) -> str:
        return size_text(amount) if self.unit == "bytes" else f"{amount:,.0f}"


class ProgressLine:
    """A line on stderr that a thread redraws during a `with` block. It is shown only on a terminal.

    Any thread may call the methods. `update` is cheap, unless it begins a stage."""

    def __init__(self) -> None:
        self.shown = sys.stderr.isatty()
        self._stage: Stage | None = None
        self._drawing = threading.Lock()
        self._ended = threading.Event()
        self._thread = ShieldedThread(target=self._redraw, name="nokv-progress", daemon=True)

    def update(self, label: str, done: int = 0, total: int = 0, unit: str = "bytes", *, rows: int = 0) -> None:
        """Record the progress. Another label or unit begins a new stage, with a new estimate of the time left."""
        stage = self._stage
        if stage is not None and (stage.label, stage.unit) == (label, unit):
            stage.done, stage.total, stage.rows = done, total, rows
            stage.first = min(stage.first, done)  # If the work has started over, the rate must not become negative.
        else:
            self._stage = Stage(label, unit, began_s=time.monotonic(), first=done, done=done, total=total, rows=rows)
            self._draw()

    def follow(self, label: str, rows: Iterable[Row], total: int) -> Iterator[Row]:
        """Yield the rows as one stage. `total` estimates the bytes of their keys and values."""
        from nokv._ext.text.pages import page_bytes
        from nokv.backup.transfer.bulk import pages_of

        done = count = 0
        for page in pages_of(rows):
            done += page_bytes(page)
            count += len(page)
            self.update(label, done, total, rows=count)
            yield from page

    def say(self, text: str) -> None:
        """Print an ordinary line to stderr, above the progress."""
        with self._drawing:
            self._show("")
            note(text)

    def clear(self) -> None:
        """Remove the line until the next `update`, so that the caller can print or ask something."""
        self._draw()  # A recording of the terminal then has the stage's last state.
        with self._drawing:
            self._show("")
            self._stage = None

    def __enter__(self) -> Self:
        if self.shown:
            self._thread.start()
        return self

    def __exit__(self, *_error: object) -> None:
        self._ended.set()
        if self.shown:
            self._thread.join()
        self.clear()

    def _redraw(self) -> None:
        while not self._ended.wait(REDRAW_S):
            self._draw()

    def _draw(self) -> None:
        with self._drawing:
            if self.shown and (stage := self._stage) is not None:
                self._show(cut(harmless(stage.text(time.monotonic())), columns() - 1))

    def _show(self, text: str) -> None:
        """Overwrite the line, and erase what remains of the old one. The caller must hold `_drawing`."""
        if self.shown and self._stage is not None:
            sys.stderr.write(f"\r{text}\x1b[K")
            sys.stderr.flush()


def seconds_text(seconds: float) -> str:
    """Format a duration in seconds, from two minutes on in minutes, and from two hours on in hours."""
    if seconds < 120:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 7200 else f"{seconds / 3600:.1f} h"

"""A view that is drawn again and again: on the whole screen of a terminal, else one frame below the other."""

from __future__ import annotations

import itertools
import os
import select
import shutil
import signal
import sys
import termios
import time
import tty
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext

import click

from nokv.cli.layout import cut, padded, width_of
from nokv.cli.theme import paint

__all__ = ["interval_option", "show_live", "times_option"]

interval_option = click.option(
    "-n",
    "--interval",
    "interval_s",
    type=click.FloatRange(0.05, 86400),
    default=1.0,
    show_default=True,
    help="Seconds between two looks.",
)
times_option = click.option("--times", type=click.IntRange(1), help="End after so many looks.")


def show_live(
    title: str, look: Callable[[], tuple[str, bool]], interval_s: float, times: int | None, *, plain: bool = False
) -> bool:
    """`look()` gives a frame, and whether it is the last one. Returns whether that one came. On a terminal q and
    Ctrl-C end it too, and the last frame stays."""
    whole = not plain and sys.stdout.isatty() and sys.stdin.isatty() and os.environ.get("TERM") != "dumb"
    frame, last = "", False
    try:
        with _whole_screen() if whole else nullcontext():
            for number in itertools.count(1):
                due = time.monotonic() + interval_s
                frame, last = look()
                click.echo(_screen(title, frame) if whole else frame, nl=not whole)
                if last or number == times:
                    break
                if not whole:
                    time.sleep(max(due - time.monotonic(), 0))
                elif _quits_before(due):
                    break
    except KeyboardInterrupt:
        if not whole:
            raise
    if whole:
        click.echo(frame)
    return last


@contextmanager
def _whole_screen() -> Iterator[None]:
    before = termios.tcgetattr(sys.stdin)
    handler = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        tty.setcbreak(sys.stdin, termios.TCSANOW)
        click.echo("\x1b[?1049h\x1b[?25l", nl=False)  # the other screen, without a cursor
        yield
    finally:
        click.echo("\x1b[?25h\x1b[?1049l", nl=False)
        termios.tcsetattr(sys.stdin, termios.TCSANOW, before)
        signal.signal(signal.SIGTERM, handler)


def _quits_before(due: float) -> bool:
    while select.select([sys.stdin], [], [], max(due - time.monotonic(), 0))[0]:
        if os.read(sys.stdin.fileno(), 1) in (b"q", b"Q", b"\x04", b""):
            return True
    return False


def _screen(title: str, frame: str) -> str:
    width, height = shutil.get_terminal_size()
    right = f"  {time.strftime('%H:%M:%S')}  q quits"
    room = max(width - len(right), 1)
    lines = [paint(padded(cut(title, room), room), "accent") + paint(right, "faint"), "", *frame.split("\n")]
    if len(lines) > height:
        lines[height - 1 :] = [paint(f"{len(lines) - height + 1:,} more lines", "faint")]
    fitted = (line if width_of(line) <= width else cut(click.unstyle(line), width) for line in lines)
    return "\x1b[H\x1b[J" + "\n".join(fitted)

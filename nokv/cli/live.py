"""Redraws a view periodically: full screen on a terminal, and otherwise one frame after another."""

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

interval_option = click.option(
    "-n",
    "--interval",
    "interval_s",
    type=click.FloatRange(0.05, 86400),
    default=1.0,
    show_default=True,
    help="Seconds between updates.",
)
times_option = click.option("--times", type=click.IntRange(1), help="Exit after this many updates.")


def show_live(
    title: str, sample: Callable[[], tuple[str, bool]], interval_s: float, times: int | None, *, plain: bool = False
) -> bool:
    """Call `sample` every `interval_s` seconds and show the frame that it returns.

    `sample` also returns whether the frame is the last one, and this function returns whether that point was reached.
    On a terminal, q and Ctrl-C also end the view, and the last frame stays on the screen.

    `times` limits the number of frames. `plain` prints them one after another even on a terminal.
    """
    full_screen = not plain and sys.stdout.isatty() and sys.stdin.isatty() and os.environ.get("TERM") != "dumb"
    frame, last = "", False
    try:
        with _whole_screen() if full_screen else nullcontext():
            for number in itertools.count(1):
                due = time.monotonic() + interval_s
                frame, last = sample()
                click.echo(_screen(title, frame) if full_screen else frame, nl=not full_screen)
                if last or number == times:
                    break
                if not full_screen:
                    time.sleep(max(due - time.monotonic(), 0))
                elif _quits_before(due):
                    break
    except KeyboardInterrupt:
        if not full_screen:  # On the full screen, Ctrl-C is an ordinary way to quit.
            raise

    if full_screen:  # Leaving the alternate screen has erased the last frame.
        click.echo(frame)
    return last


@contextmanager
def _whole_screen() -> Iterator[None]:
    """Take over the terminal, with keys delivered at once. SIGTERM acts like Ctrl-C, so that it is restored."""
    before = termios.tcgetattr(sys.stdin)
    handler = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        tty.setcbreak(sys.stdin, termios.TCSANOW)
        click.echo("\x1b[?1049h\x1b[?25l", nl=False)  # switch to the alternate screen and hide the cursor
        yield
    finally:
        click.echo("\x1b[?25h\x1b[?1049l", nl=False)
        termios.tcsetattr(sys.stdin, termios.TCSANOW, before)
        signal.signal(signal.SIGTERM, handler)


def _quits_before(due: float) -> bool:
    """Wait until the monotonic time `due`. Return True at once if the user presses q or Ctrl-D, or input ends."""
    while True:
        readable, _, _ = select.select([sys.stdin], [], [], max(due - time.monotonic(), 0))
        if not readable:
            return False
        if os.read(sys.stdin.fileno(), 1) in (b"q", b"Q", b"\x04", b""):
            return True


def _screen(title: str, frame: str) -> str:
    """Return the text that redraws the terminal: a title bar, and as much of the frame as fits."""
    width, height = shutil.get_terminal_size()
    right = f"  {time.strftime('%H:%M:%S')}  q quits"
    room = max(width - len(right), 1)
    lines = [paint(padded(cut(title, room), room), "accent") + paint(right, "faint"), "", *frame.split("\n")]
    if len(lines) > height:
        lines[height - 1 :] = [paint(f"{len(lines) - height + 1:,} more lines", "faint")]
    fitted = (line if width_of(line) <= width else cut(click.unstyle(line), width) for line in lines)
    return "\x1b[H\x1b[J" + "\n".join(fitted)  # move the cursor to the top left, and erase the screen

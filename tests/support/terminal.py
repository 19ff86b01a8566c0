"""Runs a program on a real pseudo-terminal and emulates the screen that a user would see."""

import copy
import errno
import os
import re
import select
import subprocess
import sys
import termios
import time
from collections.abc import Callable
from pathlib import Path

import pyte

ROOT = Path(__file__).resolve().parents[2]
PATIENCE_S = 90.0
PROMPT = r"nokv(?:@\w+)?(?::\w+)?\*?[>#]"
# The child acquires the terminal itself, because running Python code after a fork is unsafe while gRPC has threads.
_START = "import os, sys; os.login_tty(0); os.execv(sys.executable, [sys.executable, '-P', '-m', *sys.argv[1:]])"


class _Screen(pyte.Screen):
    """A screen that also supports xterm's alternate buffer, on which live views draw."""

    OTHER = 1049

    def set_mode(self, *modes: int, **kwargs: bool) -> None:
        if self.OTHER in modes:
            self._kept = {y: copy.copy(line) for y, line in self.buffer.items()}, copy.copy(self.cursor)
        super().set_mode(*modes, **kwargs)

    def reset_mode(self, *modes: int, **kwargs: bool) -> None:
        if self.OTHER in modes:
            lines, self.cursor = self._kept
            self.buffer.clear()
            self.buffer.update(lines)
        super().reset_mode(*modes, **kwargs)


class Terminal:
    """Runs `python -m ...` with `folder` as its working and home directory. Leaving the `with` block kills it."""

    def __init__(self, folder: Path, *words: str, columns: int = 80, rows: int = 24, **variables: str) -> None:
        self._ours, theirs = os.openpty()
        termios.tcsetwinsize(theirs, (rows, columns))
        self.screen = _Screen(columns, rows)
        self.screen.write_process_input = self.press
        self._stream = pyte.ByteStream(self.screen)
        unwanted = ("NOKV_", "NO_COLOR", "COLUMNS", "LINES", "PAGER", "LESS", "XDG_", "COLORFGBG")
        environment = {name: value for name, value in os.environ.items() if not name.startswith(unwanted)}
        environment |= {"HOME": str(folder), "PYTHONPATH": f"{ROOT}:{ROOT / 'shell'}", "PYTHONUTF8": "1"}
        self.process = subprocess.Popen(
            [sys.executable, "-S", "-c", _START, *words],
            cwd=folder,
            env={**environment, "TERM": "xterm-256color", **variables},
            **dict.fromkeys(("stdin", "stdout", "stderr"), theirs),
        )
        os.close(theirs)

    def __enter__(self) -> Terminal:
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._ours)
        self.process.kill()
        self.process.wait()

    def press(self, keys: str) -> None:
        os.write(self._ours, keys.encode())

    def text(self) -> str:
        """Return the text from the top of the screen to the cursor's line."""
        return "\n".join(line.rstrip() for line in self.screen.display[: self.screen.cursor.y + 1])

    def expect(self, pattern: str) -> str:
        self._until(lambda: re.search(pattern, self.text(), re.DOTALL) is not None, pattern)
        return self.text()

    def begin(self, line: str) -> None:
        """Clear the screen, type `line` into the shell and press Enter."""
        self.expect(rf"{PROMPT}\Z")
        self.press("\x0c")
        self.expect(rf"\A{PROMPT}\Z")
        self.press(f"{line}\r")

    def run(self, line: str, *answers: tuple[str, str]) -> str:
        """Run `line`, and return it together with its output.

        Each of `answers` is a pair of a question to wait for and the keys that answer it.
        """
        self.begin(line)
        for question, keys in answers:
            self.expect(question)
            self.press(keys)
        return self.expect(rf"\n{PROMPT}\Z").rpartition("\n")[0]

    def exit_code(self) -> int:
        self._until(lambda: self.process.poll() is not None, "the end")
        return self.process.returncode

    def _until(self, seen: Callable[[], bool], what: str) -> None:
        deadline, running = time.monotonic() + PATIENCE_S, True
        while not seen():
            assert running and time.monotonic() < deadline, f"waited for {what!r}:\n{self.text()}"
            ready = select.select([self._ours], [], [], 1.0)[0]
            while ready and (running := self._read()):
                ready = select.select([self._ours], [], [], 0.01)[0]

    def _read(self) -> bool:
        try:
            data = os.read(self._ours, 1 << 16)
        except OSError as error:
            if error.errno != errno.EIO:  # Linux reports EIO after the program has exited.
                raise
            data = b""
        self._stream.feed(data)
        if not data:
            self.process.wait()
        return bool(data)

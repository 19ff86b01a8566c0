"""Runs commands as an operator types them.

`call` runs them in this process, because starting an interpreter takes longer than most commands.
"""

import contextlib
import io
import os
import shlex
import subprocess
import sys
from pathlib import Path

from nokv.cli.main import run

ROOT = Path(__file__).parents[3]


def call(*arguments: object) -> subprocess.CompletedProcess[str]:
    """Run a `nokv` command, and return its exit code and output."""
    words = [str(argument) for argument in arguments]
    output, errors = io.BytesIO(), io.BytesIO()
    with (
        contextlib.redirect_stdout(io.TextIOWrapper(output, encoding="utf-8", write_through=True)),
        contextlib.redirect_stderr(io.TextIOWrapper(errors, encoding="utf-8", write_through=True)),
    ):
        code = run(words)
        return subprocess.CompletedProcess(words, code, output.getvalue().decode(), errors.getvalue().decode())


def ok(*arguments: object) -> str:
    """Run a command that must succeed, and return its output."""
    done = call(*arguments)
    assert done.returncode == 0, (done.args, done.stderr)
    return done.stdout


def follow_hint(*arguments: object) -> None:
    """Run a command that must fail, then check that the command in its `next:` hint succeeds as printed."""
    failed = call(*arguments)
    _, found, command = failed.stderr.partition("  next: ")[2].rpartition("nokv ")
    assert failed.returncode != 0 and found, (failed.args, failed.stderr)
    ok(*shlex.split(command, comments=True))


def call_alone(module: str, *arguments: object, cwd: Path | None = None) -> subprocess.CompletedProcess[str]:
    """Run `python -m module` in its own process. Use this for servers, and for commands whose environment matters."""
    environment = {k: v for k, v in os.environ.items() if not k.startswith("NOKV_")}
    return subprocess.run(
        [sys.executable, "-P", "-m", module, *map(str, arguments)],
        capture_output=True,
        text=True,
        check=False,
        timeout=120,
        cwd=cwd,
        env={**environment, "PYTHONPATH": f"{ROOT}:{ROOT / 'shell'}"},
    )

"""Starts the servers of a local cluster, either each from scratch, or as forks of one process (nokv/cli/launcher.py).

That process reads one line of JSON for each server, with its `command`, the `arguments` of `nokv` in it, and its `log`.
It answers with the line `pid NUMBER`, and ends when its input is closed. The servers outlive it.
"""

import json
import os
import subprocess
import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress


def _command(module: str, *arguments: str) -> list[str]:
    return [sys.executable, "-P", "-m", module, *arguments]


def execute(arguments: list[str], log: str, environment: Mapping[str, str]) -> int:
    """Start `nokv` with these arguments in a new interpreter, and return its pid."""
    with open(log, "ab") as output:
        child = subprocess.Popen(
            _command("nokv.cli", *arguments),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            env=environment,
            start_new_session=True,  # Ctrl-C must reach only the parent, which stops the servers in order.
        )
    child.returncode = 0  # It is tracked by pid and identity, so suppress Popen's "still running" warning.
    return child.pid


class Launcher:
    """Forks servers with this `environment`. `expected` has the arguments of those that may be asked for."""

    def __init__(self, environment: Mapping[str, str], expected: Iterable[list[str]]) -> None:
        self._environment = environment
        self._padding = " " * max(len(os.fsencode(" ".join(arguments))) for arguments in expected)
        self._process: subprocess.Popen[bytes] | None = None  # It starts with the first server.

    def start(self, arguments: list[str], log: str, environment: Mapping[str, str]) -> int:
        """Do what `execute` does. That takes over if the launcher has failed, so that the log shows the reason."""
        if environment != self._environment:
            return execute(arguments, log, environment)
        if self._process is None:
            self._process = subprocess.Popen(
                _command("nokv.cli.launcher", self._padding),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                env=environment,
                start_new_session=True,
            )
        requests, answers = self._process.stdin, self._process.stdout
        assert requests is not None and answers is not None
        request = {"command": _command("nokv.cli", *arguments), "arguments": arguments, "log": log}
        with suppress(BrokenPipeError):
            requests.write(json.dumps(request).encode() + b"\n")
            requests.flush()
        for line in answers:  # A module may have printed something while it was imported.
            if line.startswith(b"pid "):
                return int(line.removeprefix(b"pid "))
        return execute(arguments, log, environment)

    def close(self) -> None:
        if self._process is not None:
            self._process.communicate()

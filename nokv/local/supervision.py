"""Finds the process that supervises a machine's folder, and asks it to start servers.

A server inherits the control group, the sandbox and the limits of the process that starts it. While a supervisor runs,
as it does in a systemd unit, other commands therefore leave every start to it. They need no privileges for that.

    DIR/supervisor.json   names the supervisor, which runs for as long as this file does so
    DIR/NAME.start        an empty file that asks it to start the server NAME

A command holds the cluster's lock from its request until the file is gone. In that time the supervisor changes
cluster.json on the command's behalf, so it must never wait for that lock.
"""

import json
import os
import re
import sys
import time
from dataclasses import asdict, dataclass
from pathlib import Path

from nokv.env.files import OsFiles
from nokv.env.whole import replace_file
from nokv.errors import Unavailable
from nokv.local import processes

SUPERVISOR_FILE = "supervisor.json"
ANSWER_TIMEOUT_S = 60.0


@dataclass(slots=True, frozen=True)
class SupervisorRecord:
    pid: int
    identity: str
    directory: str
    """The real path of its folder. A copy of the folder has no supervisor."""
    prefix: str
    """The environment of its Python, from which it starts the servers."""
    is_unit: bool


class Supervision:
    """The files through which the commands and the supervisor of one folder work together."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._path = directory / SUPERVISOR_FILE

    def supervisor(self) -> SupervisorRecord | None:
        """Return the running supervisor, or None."""
        try:
            record = SupervisorRecord(**json.loads(self._path.read_bytes()))
        except FileNotFoundError, ValueError, TypeError:  # The file is not synced, so a power loss may have cut it.
            return None
        is_ours = record.directory == os.path.realpath(self._directory)
        return record if is_ours and processes.is_alive(record.pid, record.identity) else None

    @property
    def is_mine(self) -> bool:
        supervisor = self.supervisor()
        return supervisor is not None and supervisor.pid == os.getpid()

    def take_over(self, *, is_unit: bool) -> None:
        """Make this process the supervisor, which ends an earlier one. The caller holds the cluster's lock."""
        pid, directory = os.getpid(), os.path.realpath(self._directory)
        record = SupervisorRecord(pid, processes.identify(pid), directory, sys.prefix, is_unit)
        replace_file(str(self._path), json.dumps(asdict(record)).encode(), OsFiles(), sync=False)

    def dismiss(self) -> None:
        """Tell the supervisor to end, if there is one."""
        if self.supervisor() is not None:
            self._path.unlink(missing_ok=True)

    def requested(self) -> list[str]:
        """Return the names of the servers whose start is asked for."""
        names = (path.stem for path in self._directory.glob("*.start"))
        return [name for name in names if re.fullmatch(r"(meta-root|coordinator|store)-\d+", name)]

    def answer(self, name: str) -> None:
        """Tell the command that the attempt to start a server is over."""
        self._request(name).unlink(missing_ok=True)

    def _request(self, name: str) -> Path:
        return self._directory / f"{name}.start"

    def ask_to_start(self, name: str) -> None:
        """Return once the supervisor has tried to start the server, or has ended."""
        request = self._request(name)
        deadline = time.monotonic() + ANSWER_TIMEOUT_S
        request.touch()
        try:
            while request.exists() and (supervisor := self.supervisor()) is not None:
                if time.monotonic() > deadline:
                    message = f"the supervisor of {self._directory}, pid {supervisor.pid}, does not start {name}"
                    raise Unavailable(message, hint="restart it, or its unit")
                time.sleep(processes.POLL_S)
        finally:
            request.unlink(missing_ok=True)

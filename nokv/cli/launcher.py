"""A process that imports the servers' code once, and forks the servers of a local cluster. It needs Linux.

Imports are four fifths of a server's start, and a local cluster has seven servers. `nokv.local.launcher` starts this
process and describes its protocol. It has no thread, connection or event loop, so a child inherits only the modules.
From then on, the child is like the command that it stands for, also in the list of processes.
"""

import gc
import importlib
import json
import os
import sys
from contextlib import suppress
from pathlib import Path

MODULES = (
    "nokv.rpc.forks",  # It comes before grpc, whose import it prepares.
    "encodings.idna",
    "nokv.admin.promotion.seed",
    "nokv.cli.commands.servers.planes",
    "nokv.cli.commands.servers.readiness",
    "nokv.cli.commands.servers.upgrading",
    "nokv.client.unlocking",
    "nokv.cluster.metaroot.server",
    "nokv.cluster.raftstore.control.stalls",
    "nokv.cluster.raftstore.node",
    "nokv.engine.compaction.run",
    "nokv.engine.parts",
    "nokv.env.processor",
    "nokv.server.logs",
    "nokv.server.stalls",
    "uvloop",
)
"""What the servers would import. A module that is missing here only costs time."""
# Indexes into the fields of /proc/self/stat after the program's name. They are the numbers in proc_pid_stat(5) minus 3.
_ARGUMENTS_START, _ARGUMENTS_END = 45, 46


def main() -> None:
    gc.disable()
    for name in MODULES:
        importlib.import_module(name)
    from nokv.cli.main import main as run_command

    gc.freeze()  # A collection would write to every object, and so end the sharing of its memory.
    gc.enable()
    for line in sys.stdin:
        request = json.loads(line)
        if pid := os.fork():
            os.write(sys.stdout.fileno(), b"\npid %d\n" % pid)
        else:
            _detach(request["log"])
            _show_as(request["command"])
            sys.argv[1:] = request["arguments"]
            run_command()
    os._exit(0)  # Nothing is open, and taking the modules apart would take a fifth of the imports' time.


def _detach(log: str) -> None:
    """Leave the launcher's session and pipes, and write to the log."""
    os.setsid()
    with open(os.devnull, "rb") as nothing, open(log, "ab") as output:
        for descriptor, file in enumerate((nothing, output, output)):
            os.dup2(file.fileno(), descriptor)


def _show_as(command: list[str]) -> None:
    """Overwrite the command line that `ps` shows, as setproctitle does. The launcher's own was padded to make room."""
    with suppress(OSError):  # A sandbox may forbid it, and the server works all the same.
        fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
        start, end = int(fields[_ARGUMENTS_START]), int(fields[_ARGUMENTS_END])
        line = b"\0".join(map(os.fsencode, command))[: end - start - 1]
        with open("/proc/self/mem", "r+b", buffering=0) as memory:
            memory.seek(start)
            memory.write(line.ljust(end - start, b"\0"))


if __name__ == "__main__":
    main()

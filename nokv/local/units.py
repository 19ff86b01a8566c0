"""Writes the systemd unit that runs a machine's folder.

A unit needs absolute paths and a user, which are known only on the machine itself. `nokv cluster init` writes those of
its own run, and `nokv cluster up` corrects them.
"""

from __future__ import annotations

import os
import pwd
import re
import sys
from pathlib import Path

from nokv.env.files import OsFiles
from nokv.env.whole import replace_file
from nokv.local.cluster import LocalCluster

__all__ = ["refresh_unit"]

HEADER = "# `nokv cluster up` keeps the paths and the user in this file current. Remove this line before you edit it.\n"
UNIT = """\
[Unit]
Description=NoKV machine {number}
Wants=network-online.target
After=network-online.target

[Service]
Type=exec
User={user}
ExecStart={command}
Restart=on-failure
RestartSec=5
# The command restarts a server that is killed, and stops the servers in order.
OOMPolicy=continue
KillMode=mixed
LimitNOFILE=65536
NoNewPrivileges=yes
ProtectSystem=yes
UMask=0077

[Install]
WantedBy=multi-user.target
"""


def refresh_unit(found: LocalCluster) -> Path | None:
    """Write the unit, unless the user has taken it over, and return its path. Only a folder of `init` has one."""
    if found.machine is None or not found.machine.number:
        return None
    words = [sys.executable, "-P", "-m", "nokv.cli", "cluster", "up", "--db", os.path.abspath(found.directory)]
    text = UNIT.format(number=found.machine.number, user=_user(), command=" ".join(map(_quote, words)))
    path, wanted = found.directory / f"nokv-node-{found.machine.number}.service", (HEADER + text).encode()
    present = path.read_bytes() if path.exists() else HEADER.encode()
    if present.startswith(HEADER.encode()) and present != wanted:
        replace_file(str(path), wanted, OsFiles())
    return path


def _user() -> str:
    """Return the user's name, or the id if systemd might not accept the name."""
    try:
        name = pwd.getpwuid(os.geteuid()).pw_name
    except KeyError:
        name = ""
    return name if re.fullmatch(r"[A-Za-z_][\w.-]*", name, re.ASCII) else str(os.geteuid())


def _quote(word: str) -> str:
    """Return a word of a command line as systemd.service(5) reads it."""
    data = os.fsencode(word).replace(b"%", b"%%").replace(b"$", b"$$")
    text = re.sub(rb'[^ -~]|["\\]', lambda found: b"\\x%02x" % found[0][0], data).decode()
    return text if re.fullmatch(r"[\w./-]+", text) else f'"{text}"'

"""Writes and installs the systemd unit that runs a machine's folder.

A unit needs absolute paths and a user, which are known only on the machine itself. `nokv cluster init` writes those of
its own run, and `nokv cluster up` corrects them. A *folder* is the directory `node-N` that `init` makes for machine N.
"""

from __future__ import annotations

import os
import pwd
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import nokv
from nokv.api.hints import Hint, Needs
from nokv.env.files import OsFiles
from nokv.env.whole import replace_file
from nokv.errors import NotSupported, PreconditionFailed, Unavailable, UsageError
from nokv.local.cluster import LocalCluster

__all__ = ["PROTECTION", "install_unit", "is_run_by_unit", "refresh_unit"]

UNITS_FOLDER = Path("/etc/systemd/system")
HOMES = ("/home", "/root", "/run/user")
TEMPORARY = ("/tmp", "/var/tmp")

PROTECTION = """\
LimitNOFILE=65536
NoNewPrivileges=yes
PrivateTmp=yes
ProtectHome=yes
ProtectSystem=strict
UMask=0077
CapabilityBoundingSet=
LockPersonality=yes
PrivateDevices=yes
ProtectClock=yes
ProtectControlGroups=yes
ProtectHostname=yes
ProtectKernelLogs=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
ProtectProc=invisible
RestrictAddressFamilies=AF_INET AF_INET6 AF_UNIX AF_NETLINK
RestrictNamespaces=yes
RestrictRealtime=yes
RestrictSUIDSGID=yes
SystemCallArchitectures=native
SystemCallErrorNumber=EPERM
SystemCallFilter=@system-service
"""
"""The protection of every NoKV server. A test checks that the units in examples/deploy contain this text."""

HEADER = "# `nokv cluster up` keeps the paths and the user in this file current. Remove this line before you edit it.\n"
UNIT = """\
[Unit]
Description=NoKV machine {number}
Wants=network-online.target
After=network-online.target
RequiresMountsFor={mounts}

[Service]
Type=exec
User={user}
ExecStart={command}
ExecReload=/bin/kill -HUP $MAINPID
Restart=on-failure
RestartSec=5
# The command restarts a server that is killed, and stops the servers in order.
OOMPolicy=continue
KillMode=mixed
ReadWritePaths={writable}
{protection}
[Install]
WantedBy=multi-user.target
"""


def refresh_unit(cluster: LocalCluster) -> Path | None:
    """Write the unit, unless the user has taken it over, and return its path. Only a folder of `init` has one."""
    if cluster.machine is None or not cluster.machine.number:
        return None
    path = cluster.directory / f"nokv-node-{cluster.machine.number}.service"
    wanted = _unit(cluster, path, os.geteuid())
    if not path.exists() or path.read_bytes() != wanted:
        replace_file(str(path), wanted, OsFiles())
    return path


def install_unit(cluster: LocalCluster, say: Callable[[str], None]) -> Path:
    """Make systemd run the folder as its owner, now and at boot. Return the path of the unit.

    The caller is usually root, and so writes nothing into the folder.
    """
    if cluster.machine is None or not cluster.machine.number:
        raise UsageError(f"{cluster.directory} is no machine's folder", hint="name a node-N of `nokv cluster init`")
    if shutil.which("systemctl") is None:
        hint = Hint("cluster up --db {} --machine", cluster.directory, needs=Needs.NOTHING, note="run this at boot")
        raise NotSupported("this machine has no systemd", hint=hint)
    if not os.access(UNITS_FOLDER, os.W_OK):
        again = Hint("cluster install --db {}", cluster.directory, needs=Needs.NOTHING, note="as root")
        raise PreconditionFailed(f"this user may not write to {UNITS_FOLDER}", hint=again)

    # Install and restart the unit, unless it runs already as wanted. Servers that were started by hand are stopped
    # first, by a command that runs as the folder's owner.
    owner = cluster.directory.stat()
    path = UNITS_FOLDER / f"nokv-node-{cluster.machine.number}.service"
    wanted = _unit(cluster, cluster.directory / path.name, owner.st_uid)
    is_current = path.exists() and path.read_bytes() == wanted
    if not is_current or not _is_active(path.name):
        replace_file(str(path), wanted, OsFiles())
        _systemctl("daemon-reload")
        if any(record.is_running for record in cluster.records):
            say("stopping the servers, so that systemd takes them over")
            user, group = (None, None) if owner.st_uid == os.geteuid() else (owner.st_uid, owner.st_gid)
            _run(_command("down", cluster), user=user, group=group)
        _systemctl("restart", path.name)

    _systemctl("enable", path.name)
    say(f"{path.stem} runs as the user {_user(owner.st_uid)}, and starts at boot")
    return path


def is_run_by_unit(directory: str) -> bool:
    """Return True if an installed unit of any release names this path as a machine's folder."""
    # This matches " --db DIRECTORY" at the end of a line or before the next option, so not a longer path.
    ending = re.compile(rf" --db {re.escape(_argument(os.path.abspath(directory)))}( |$)", re.MULTILINE)
    for path in UNITS_FOLDER.glob("nokv-node-*.service"):
        with suppress(OSError):  # Only root may be able to read it.
            if ending.search(path.read_text(errors="replace")):
                return True
    return False


def _unit(cluster: LocalCluster, own_copy: Path, uid: int) -> bytes:
    """Return the unit for the user `uid`. If the folder's `own_copy` lacks HEADER, it was edited, and is returned."""
    assert cluster.machine is not None
    if own_copy.exists() and not (present := own_copy.read_bytes()).startswith(HEADER.encode()):
        return present

    # Find the paths that the servers write, and all that they need to reach.
    folder = Path(os.path.abspath(cluster.directory))
    workdirs = [Path(record.workdir).resolve() for record in cluster.records]
    writable = [folder.resolve(), *(path for path in workdirs if not path.is_relative_to(folder.resolve()))]
    programs = [Path(sys.executable), Path(sys.executable).resolve(), Path(next(iter(nokv.__path__)))]
    needed = [folder, *writable, *programs, Path(cluster.client_tls_dir or folder)]

    # The folder and Python may be anywhere, so a protection that would hide one of them gives way.
    protection = PROTECTION
    if any(path.is_relative_to(home) for path in needed for home in HOMES):
        protection = protection.replace("ProtectHome=yes", "ProtectHome=read-only")
    if any(path.is_relative_to(temporary) for path in needed for temporary in TEMPORARY):
        protection = protection.replace("PrivateTmp=yes", "PrivateTmp=no")
    # Without its capabilities, root could not enter the folders of other users.
    on_the_way = (part for path in needed for part in (path, *path.parents))
    if uid == 0 and any(part.exists() and part.stat().st_uid != 0 for part in on_the_way):
        protection = protection.replace("CapabilityBoundingSet=", "CapabilityBoundingSet=CAP_DAC_OVERRIDE")

    text = UNIT.format(
        number=cluster.machine.number,
        user=_user(uid),
        command=" ".join(map(_argument, [*_command("up", cluster), "--machine"])),
        mounts=" ".join(_path(path) for path in dict.fromkeys([folder, *writable])),
        writable=" ".join(map(_path, writable)),
        protection=protection,
    )
    return os.fsencode(HEADER + text)


def _command(name: str, cluster: LocalCluster) -> list[str]:
    return [sys.executable, "-P", "-m", "nokv.cli", "cluster", name, "--db", os.path.abspath(cluster.directory)]


def _is_active(unit: str) -> bool:
    return _systemctl("is-active", unit, check=False) == 0


def _systemctl(*words: str, check: bool = True) -> int:
    return _run(["systemctl", *words], check=check)


def _run(words: list[str], *, check: bool = True, user: int | None = None, group: int | None = None) -> int:
    """Run a command, as `user` and `group` if given, and return its exit status. With `check`, raise if it fails."""
    groups: list[int] | None = None if user is None else []  # Another user must not keep the caller's groups.
    done = subprocess.run(
        words, user=user, group=group, extra_groups=groups, capture_output=True, text=True, check=False
    )
    if check and done.returncode:
        raise Unavailable(f"{' '.join(words)} failed: {done.stderr.strip()}", hint="then run this command again")
    return done.returncode


def _user(uid: int) -> str:
    """Return the user's name, or the id if systemd might not accept the name."""
    try:
        name = pwd.getpwuid(uid).pw_name
    except KeyError:
        name = ""
    return name if re.fullmatch(r"[A-Za-z_][\w.-]*", name, re.ASCII) else str(uid)


def _argument(word: str) -> str:
    """Return a word of a command line as systemd.service(5) reads it."""
    data = os.fsencode(word).replace(b"%", b"%%").replace(b"$", b"$$")
    # Quotes, backslashes and all bytes but printable ASCII are written in hexadecimal.
    text = re.sub(rb'[^ -~]|["\\]', lambda match: b"\\x%02x" % ord(match.group()), data).decode()
    return text if re.fullmatch(r"[\w./-]+", text) else f'"{text}"'  # Only a simple word needs no quotes.


def _path(path: Path) -> str:
    """Format a path for one of systemd's lists of paths, which allow quotes but no escapes.

    If the path would need an escape, its nearest ancestor that needs none takes its place.
    """
    text = next(str(one) for one in (path, *path.parents) if str(one).isprintable() and not set(str(one)) & set('"\\'))
    text = text.replace("%", "%%")
    return text if re.fullmatch(r"[\w./-]+", text) else f'"{text}"'

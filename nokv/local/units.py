"""Writes and installs the systemd unit that runs a machine's folder.

A unit needs absolute paths and a user, which are known only on the machine itself. `nokv cluster init` writes those of
its own run, and `nokv cluster up` corrects them.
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
from nokv.env.files import OsFiles
from nokv.env.whole import replace_file
from nokv.errors import NotSupported, PreconditionFailed, Unavailable, UsageError
from nokv.hints import Hint, Needs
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


def refresh_unit(found: LocalCluster) -> Path | None:
    """Write the unit, unless the user has taken it over, and return its path. Only a folder of `init` has one."""
    if found.machine is None or not found.machine.number:
        return None
    path = found.directory / f"nokv-node-{found.machine.number}.service"
    wanted = _unit(found, path, os.geteuid())
    if not path.exists() or path.read_bytes() != wanted:
        replace_file(str(path), wanted, OsFiles())
    return path


def install_unit(found: LocalCluster, say: Callable[[str], None]) -> Path:
    """Make systemd run the folder as its owner, now and at boot. Return the path of the unit.

    The caller is usually root, and so writes nothing into the folder.
    """
    if found.machine is None or not found.machine.number:
        raise UsageError(f"{found.directory} is no machine's folder", hint="name a node-N of `nokv cluster init`")
    if shutil.which("systemctl") is None:
        hint = Hint("cluster up --db {} --machine", found.directory, needs=Needs.NOTHING, note="run this at boot")
        raise NotSupported("this machine has no systemd", hint=hint)
    if not os.access(UNITS_FOLDER, os.W_OK):
        again = Hint("cluster install --db {}", found.directory, needs=Needs.NOTHING, note="as root")
        raise PreconditionFailed(f"this user may not write to {UNITS_FOLDER}", hint=again)
    owner, path = found.directory.stat(), UNITS_FOLDER / f"nokv-node-{found.machine.number}.service"
    wanted = _unit(found, found.directory / path.name, owner.st_uid)
    if not path.exists() or path.read_bytes() != wanted or _systemctl("is-active", path.name, check=False):
        replace_file(str(path), wanted, OsFiles())
        _systemctl("daemon-reload")
        if any(record.state == "running" for record in found.records):
            say("stopping the servers, so that systemd takes them over")
            user, group = (None, None) if owner.st_uid == os.geteuid() else (owner.st_uid, owner.st_gid)
            _run(_command("down", found), user=user, group=group)
        _systemctl("restart", path.name)
    _systemctl("enable", path.name)
    say(f"{path.stem} runs as the user {_user(owner.st_uid)}, and starts at boot")
    return path


def is_run_by_unit(directory: str) -> bool:
    """Return True if an installed unit of any release names this path as a machine's folder."""
    ending = re.compile(rf" --db {re.escape(_argument(os.path.abspath(directory)))}( |$)", re.MULTILINE)
    for path in UNITS_FOLDER.glob("nokv-node-*.service"):
        with suppress(OSError):  # Only root may be able to read it.
            if ending.search(path.read_text(errors="replace")):
                return True
    return False


def _unit(found: LocalCluster, own_copy: Path, uid: int) -> bytes:
    """Return the unit for the user `uid`. That is the folder's `own_copy` if the user has taken it over."""
    assert found.machine is not None
    if own_copy.exists() and not (present := own_copy.read_bytes()).startswith(HEADER.encode()):
        return present
    folder = Path(os.path.abspath(found.directory))
    workdirs = [Path(record.workdir).resolve() for record in found.records]
    writable = [folder.resolve(), *(path for path in workdirs if not path.is_relative_to(folder.resolve()))]
    programs = [Path(sys.executable), Path(sys.executable).resolve(), Path(next(iter(nokv.__path__)))]
    needed = [folder, *writable, *programs, Path(found.client_tls_dir or folder)]

    # The folder and Python may be anywhere, so a protection that would hide one of them gives way.
    protection = PROTECTION
    if any(path.is_relative_to(home) for path in needed for home in HOMES):
        protection = protection.replace("ProtectHome=yes", "ProtectHome=read-only")
    if any(path.is_relative_to(temporary) for path in needed for temporary in TEMPORARY):
        protection = protection.replace("PrivateTmp=yes", "PrivateTmp=no")
    if uid == 0 and any(one.exists() and one.stat().st_uid for path in needed for one in (path, *path.parents)):
        protection = protection.replace("CapabilityBoundingSet=", "CapabilityBoundingSet=CAP_DAC_OVERRIDE")

    text = UNIT.format(
        number=found.machine.number,
        user=_user(uid),
        command=" ".join(map(_argument, [*_command("up", found), "--machine"])),
        mounts=" ".join(_path(path) for path in dict.fromkeys([folder, *writable])),
        writable=" ".join(map(_path, writable)),
        protection=protection,
    )
    return os.fsencode(HEADER + text)


def _command(name: str, found: LocalCluster) -> list[str]:
    return [sys.executable, "-P", "-m", "nokv.cli", "cluster", name, "--db", os.path.abspath(found.directory)]


def _systemctl(*words: str, check: bool = True) -> int:
    return _run(["systemctl", *words], check=check)


def _run(words: list[str], *, check: bool = True, user: int | None = None, group: int | None = None) -> int:
    groups: list[int] | None = None if user is None else []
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
    text = re.sub(rb'[^ -~]|["\\]', lambda found: b"\\x%02x" % found[0][0], data).decode()
    return text if re.fullmatch(r"[\w./-]+", text) else f'"{text}"'


def _path(path: Path) -> str:
    """Return a path for a list of paths, where systemd knows quotes but no escapes. Failing that, name its parent."""
    text = next(str(one) for one in (path, *path.parents) if str(one).isprintable() and not set(str(one)) & set('"\\'))
    text = text.replace("%", "%%")
    return text if re.fullmatch(r"[\w./-]+", text) else f'"{text}"'

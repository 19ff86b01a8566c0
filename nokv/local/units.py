"""Writes and installs the systemd unit that runs a machine's folder.

A unit needs absolute paths and a user, which are known only on the machine itself. The folder has a copy of its unit to
read, which `nokv cluster up` keeps current. The folder's user can edit that copy, so `install_unit` never uses it. A
*folder* is the directory `node-N` that `nokv cluster init` makes for machine N.
"""

import os
import pwd
import re
import shlex
import shutil
import stat
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import nokv
from nokv.api.hints import Hint, Needs
from nokv.env.files import OsFiles
from nokv.env.whole import replace_file, replacing
from nokv.errors import NotSupported, PreconditionFailed, Unavailable, UsageError
from nokv.local.cluster import LocalCluster
from nokv.local.systemd import argument, listed_path, unit_path
from nokv.rpc.folder import MEMBERS_FILE, Standing, read_members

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

COPY_HEADER = (
    b"# `nokv cluster up` keeps the paths and the user in this file current. Remove this line before you edit it.\n"
)
INSTALLED_HEADER = b"# `nokv cluster install` replaces this file. Use `systemctl edit` to change the unit.\n"
UNIT = """\
[Unit]
Description=NoKV machine {number}
Wants=network-online.target
After=network-online.target
RequiresMountsFor={mounts}

[Service]
# The unit has started once each server is ready or has failed. A store may first have a long log to read.
Type=notify
TimeoutStartSec=infinity
User={user}
ExecStart={command}
ExecReload=/bin/kill -HUP $MAINPID
Restart=on-failure
RestartForceExitStatus=SIGHUP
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
    """Write the copy of the unit, unless it was edited, and return its path. Only a folder of `init` has one."""
    if cluster.machine is None or not cluster.machine.number:
        return None
    path = cluster.directory / unit_path(cluster.machine.number).name
    wanted = COPY_HEADER + _unit(cluster, os.geteuid())
    if not path.exists() or (not _is_edited(path) and path.read_bytes() != wanted):
        replace_file(str(path), wanted, OsFiles())
    return path


def install_unit(cluster: LocalCluster, say: Callable[[str], None]) -> Path:
    """Make systemd run the folder as its owner, now and at boot. Return the path of the unit once all servers run.

    The caller is usually root, and so writes nothing into the folder but MEMBERS_FILE, which any user may replace.
    """
    if cluster.machine is None or not cluster.machine.number:
        raise UsageError(f"{cluster.directory} is no machine's folder", hint="name a node-N of `nokv cluster init`")
    if shutil.which("systemctl") is None:
        hint = Hint("cluster up --db {} --machine", cluster.directory, needs=Needs.NOTHING, note="run this at boot")
        raise NotSupported("this machine has no systemd", hint=hint)
    path = unit_path(cluster.machine.number)
    if not os.access(path.parent, os.W_OK):
        again = Hint("cluster install --db {}", cluster.directory, needs=Needs.NOTHING, note="as root")
        raise PreconditionFailed(f"this user may not write to {path.parent}", hint=again)
    if read_members(cluster.directory).standing is Standing.LEFT:
        raise PreconditionFailed("this machine has left its cluster", hint="`nokv cluster add` gives it a new folder")
    if _is_edited(copy := cluster.directory / path.name):
        say(f"warning  the changes in {copy} are not installed. Make them with: systemctl edit {path.stem}")

    # 1. Install and restart the unit, unless it runs as wanted. It takes over servers that were started by hand.
    owner = cluster.directory.stat().st_uid
    wanted = INSTALLED_HEADER + _unit(cluster, owner)
    was_link = path.is_symlink()
    is_current = _is_protected(path) and path.read_bytes() == wanted
    is_running = all(record.is_running for record in cluster.records) and not _run("is-active", path.name).returncode
    if not (is_current and is_running):
        with replacing(str(path), 0o644) as file:
            os.fchmod(file.fileno(), 0o644)  # The folder's user must be able to find its unit, whatever the umask is.
            file.write(wanted)
        _systemctl("daemon-reload")
        if _run("restart", path.name).returncode:
            raise Unavailable(f"{path.stem} does not start: {_failure(path)}", hint=_remedy(cluster, path))
    _systemctl("reenable" if was_link else "enable", path.name)

    # 2. The unit runs as long as one server does, so each of them is checked.
    started = LocalCluster.load(cluster.directory)
    try:
        started.wait_ready([record.name for record in started.records if record.pid])
    except Unavailable as error:
        raise Unavailable(f"{path.stem} is installed, but {error}", hint=_remedy(cluster, path)) from None
    say(f"{path.stem} runs as the user {_user(owner)}, and starts at boot")
    return path


def _is_edited(copy: Path) -> bool:
    return copy.is_file() and not copy.read_bytes().startswith(COPY_HEADER)


def _is_protected(path: Path) -> bool:
    """Return True for a regular file that only this user can change."""
    try:
        status = path.lstat()
    except FileNotFoundError:
        return False
    return stat.S_ISREG(status.st_mode) and status.st_uid == os.geteuid() and not status.st_mode & 0o022


def _failure(unit: Path) -> str:
    """Return the error that the unit's command has reported, or else what systemd knows about its end."""
    shown = _run("show", "--property=StatusText,Result,ExecMainStatus", unit.name).stdout
    values = dict(re.findall(r"^(\w+)=(.*)$", shown, re.MULTILINE))
    ending = f"its result is {values.get('Result')}, and the status of {sys.executable} {values.get('ExecMainStatus')}"
    return str(values.get("StatusText") or ending)


def _remedy(cluster: LocalCluster, unit: Path) -> str:
    """Return the hint for a unit that fails. The usual cause is a folder whose files still belong to root."""
    owner = cluster.directory.stat()
    paths = (path for path in cluster.directory.iterdir() if path.name != MEMBERS_FILE)
    if owner.st_uid and any(path.lstat().st_uid != owner.st_uid for path in paths):
        give_away = shlex.join(["chown", "-R", f"{_user(owner.st_uid)}:{owner.st_gid}", str(cluster.directory)])
        return f"some of its files belong to another user: {give_away}, and run this command again"
    return f"read `journalctl -u {unit.stem}` and the logs in {cluster.directory}, and run this command again"


def _unit(cluster: LocalCluster, uid: int) -> bytes:
    """Return the unit for the user `uid`, without a header."""
    assert cluster.machine is not None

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

    command = [sys.executable, "-P", "-m", "nokv.cli", "cluster", "up", "--db", str(folder), "--machine"]
    text = UNIT.format(
        number=cluster.machine.number,
        user=_user(uid),
        command=" ".join(map(argument, command)),
        mounts=" ".join(map(listed_path, dict.fromkeys([folder, *writable]))),
        writable=" ".join(map(listed_path, writable)),
        protection=protection,
    )
    return os.fsencode(text)


def _run(*words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["systemctl", *words], capture_output=True, text=True, errors="replace", check=False)


def _systemctl(*words: str) -> None:
    """Run `systemctl`, and raise Unavailable if it fails."""
    if (done := _run(*words)).returncode:
        message = f"systemctl {' '.join(words)} failed: {done.stderr.strip()}"
        raise Unavailable(message, hint="then run this command again")


def _user(uid: int) -> str:
    """Return the user's name, or the id if systemd might not accept the name."""
    try:
        name = pwd.getpwuid(uid).pw_name
    except KeyError:
        name = ""
    return name if re.fullmatch(r"[A-Za-z_][\w.-]*", name, re.ASCII) else str(uid)

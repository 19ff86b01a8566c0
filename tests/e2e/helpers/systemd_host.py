"""A test host whose process 1 is a real systemd. It needs root, and the unified hierarchy of control groups.

The host has its own mounts, processes, loopback network and control group. Its root is a folder of the test, into which
/usr, Python and the checkout are mounted read-only. systemd finds only empty targets and the units of the test,
so none of the distribution's services can start.
"""

import os
import shlex
import subprocess
import sys
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.e2e.helpers.commands import ROOT
from tests.support.waiting import until

SYSTEMD = Path("/usr/lib/systemd/systemd")
USER, USER_ID = "keeper", 4711
NAMESPACES = ("--mount", "--pid", "--net", "--ipc", "--uts", "--cgroup")
PATH = f"{Path(sys.executable).parent}:/usr/bin:/usr/sbin"
DEVICES = ("null", "zero", "full", "random", "urandom", "tty")
FILES = {
    "etc/passwd": f"root:x:0:0::/:/bin/sh\n{USER}:x:{USER_ID}:{USER_ID}::/nonexistent:/bin/sh\n",
    "etc/group": f"root:x:0:\n{USER}:x:{USER_ID}:\n",
    "etc/hosts": "127.0.0.1 localhost\n",
    "etc/machine-id": f"{uuid.uuid4().hex}\n",
    "etc/systemd/system/service.d/output.conf": "[Service]\nStandardOutput=append:/units.log\n",
    **{f"targets/{name}.target": "[Unit]\nDefaultDependencies=no\n" for name in ("sysinit", "basic", "multi-user")},
}


def control_group() -> Path | None:
    """Return the control group of this process in the unified hierarchy, or None if that is not mounted."""
    mounts = [line.split() for line in Path("/proc/self/mounts").read_text().splitlines()]
    places = [place for _, place, kind, *_ in mounts if kind == "cgroup2"]
    groups = [line[4:] for line in Path("/proc/self/cgroup").read_text().splitlines() if line.startswith("0::/")]
    return Path(places[0], groups[0]) if places and groups else None


def can_boot() -> bool:
    return (
        SYSTEMD.exists() and os.geteuid() == 0 and (group := control_group()) is not None and os.access(group, os.W_OK)
    )


class SystemdHost:
    """`root` is the host's root folder, as the test sees it. Commands run in its /srv."""

    def __init__(self, root: Path) -> None:
        parent = control_group()
        assert parent is not None
        self.root = root
        self._group = parent / f"nokv-test-{uuid.uuid4().hex}"
        self._holder: subprocess.Popen[bytes] | None = None
        self._init_pid = 0
        for name, text in FILES.items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text)
        for name in ("dev", "proc", "run", "srv", "sys", "tmp", "var/tmp"):
            (root / name).mkdir(parents=True)
        for name in ("bin", "lib", "lib64", "sbin"):
            (root / name).symlink_to(f"usr/{name}")
        for folder in (root, *(path for path in root.rglob("*") if not path.is_symlink())):
            folder.chmod(0o1777 if folder.name == "tmp" else 0o755)

    def _boot_script(self) -> str:
        shown = sorted({Path("/usr"), ROOT, Path(sys.prefix).resolve(), Path(sys.base_prefix).resolve()})
        lines = ["umask 022", 'mount --bind "$0" "$0"', 'cd "$0"']
        for path in map(shlex.quote, map(str, shown)):
            lines += [f"mkdir -p .{path}", f"mount -o bind,ro {path} .{path}"]
        lines += [f"mount -t tmpfs -o mode=755 none {name}" for name in ("dev", "run")]
        lines += [f"cp -a /dev/{name} dev" for name in DEVICES]
        lines += ["mkdir dev/pts run/former", "mount -t devpts -o newinstance none dev/pts", "ln -s pts/ptmx dev/ptmx"]
        lines += ["touch dev/console console.log", "mount --bind console.log dev/console"]
        # The settings of the kernel are shared with the machine that runs the test, so they are read-only.
        lines += ["mount -t proc none proc", "mount -o bind,ro proc/sys proc/sys", "mount -t sysfs -o ro none sys"]
        lines += ["mount -t cgroup2 none sys/fs/cgroup", "pivot_root . run/former", "umount --lazy /run/former"]
        variables = "container=nokv-test SYSTEMD_UNIT_PATH=/etc/systemd/system:/targets"
        limited = "setpriv --bounding-set=-sys_boot,-sys_module,-sys_rawio,-sys_time,-syslog"
        lines += ["mount --make-rshared /", f"exec {limited} env -i {variables} {SYSTEMD} --unit=multi-user.target"]
        return "\n".join(lines)

    def power_on(self) -> None:
        self._group.mkdir()
        join = f'echo 0 > {shlex.quote(str(self._group))}/cgroup.procs; exec "$@"'
        boot = ["unshare", *NAMESPACES, "--kill-child", "sh", "-ec", self._boot_script(), str(self.root)]
        self._holder = holder = subprocess.Popen(
            ["sh", "-ec", join, "-", *boot], stdin=subprocess.DEVNULL, env={"PATH": PATH}
        )

        def init_pid() -> int:
            assert holder.poll() is None, "the host has stopped"
            children = subprocess.run(["pgrep", "-P", str(holder.pid)], capture_output=True, text=True).stdout.split()
            return next((int(pid) for pid in children if Path(f"/proc/{pid}/root/run/systemd/private").exists()), 0)

        self._init_pid = until(init_pid, "systemd answers")
        self.run("systemctl is-system-running --wait || true")

    def power_off(self) -> None:
        """Kill every process of the host, as a power cut would."""
        if self._holder is not None:
            self._holder.kill()
            self._holder.wait()
            self._holder = None
            until(lambda: "populated 0" in (self._group / "cgroup.events").read_text(), "the host's processes are gone")
            for folder, _, _ in os.walk(self._group, topdown=False):
                os.rmdir(folder)

    def run(self, line: str, *, user: str = "root", code: int = 0) -> str:
        """Run a shell command outside all units, check its exit code, and return all that it has printed."""
        enter = ["nsenter", f"--target={self._init_pid}", *NAMESPACES, "--root", "--wd"]
        login = 'mkdir -p /sys/fs/cgroup/shell; echo 0 > /sys/fs/cgroup/shell/cgroup.procs; cd /srv; exec "$@"'
        become = ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups"]
        words = [*enter, "sh", "-ec", login, "-", *become, "sh", "-ec", f"exec 2>&1; {line}"]
        done = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, text=True, env={"PATH": PATH})
        log = self.root / "units.log"
        assert done.returncode == code, f"{line}\n{done.stdout}{done.stderr}\n{log.exists() and log.read_text()}"
        return done.stdout

    def servers(self) -> dict[int, str]:
        """Return the control group of each running server, by its pid on the host."""
        listing = self.run("ps -e -ww -o pid=,cgroup:400=,args=")
        rows = (line.split() for line in listing.splitlines())
        servers = (row for row in rows if row[5:6] == ["nokv.cli"] and row[6] != "cluster")
        return {int(pid): groups.rpartition("/")[2] for pid, groups, *_ in servers}


@contextmanager
def systemd_host(root: Path) -> Iterator[SystemdHost]:
    host = SystemdHost(root)
    try:
        host.power_on()
        yield host
    finally:
        host.power_off()

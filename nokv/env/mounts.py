"""Recognises the mounts whose file locks are known to hold only on this machine.

Two machines could each lock a directory on such a mount, and would then overwrite each other's files. No call can test
that from one machine, so the type and the options of the mount decide, and an unknown type passes. The folders that
Docker Desktop, WSL and other virtual machines get from their host pass too, because only that host has them. A FUSE
mount that names neither its program nor a local folder is refused.

Only Linux reports these facts. A local disk is recognised by one system call, without reading the table of mounts.
"""

import os
from typing import NamedTuple

from nokv._ext.base.disk import file_system_magic

MOUNT_TABLE = "/proc/self/mountinfo"
NETWORK_MAGICS = frozenset(
    {
        0x6969,  # NFS
        0x65735546,  # FUSE
        0xFF534D42,  # CIFS
        0xFE534D42,  # SMB 2 and 3
        0x0BD00BD0,  # Lustre
        0x01161970,  # GFS2
        0x7461636F,  # OCFS2
    }
)
"""The values of `f_type` in statfs(2) for the file systems that `Mount.has_local_locks` knows."""

LOCAL_LOCK_OPTIONS = {
    **dict.fromkeys(("nfs", "nfs4"), ("nolock", "local_lock=all", "local_lock=flock")),
    **dict.fromkeys(("cifs", "smb3"), ("nobrl",)),
    **dict.fromkeys(("gfs2", "ocfs2"), ("localflocks",)),
    "lustre": ("localflock",),
}
"""For each type of file system, the options with which it does not send a `flock` to its server."""

LOCAL_LOCK_PROGRAMS = frozenset(
    {
        # Folders of other machines.
        *("sshfs", "curlftpfs", "davfs", "smbnetfs", "gvfsd-fuse", "rclone"),
        # Buckets.
        *("s3fs", "mountpoint-s3", "goofys", "geesefs", "tigrisfs", "gcsfuse", "blobfuse", "blobfuse2"),
        *("ossfs", "ossfs2", "cosfs", "obsfs"),
        # Cloud drives.
        *("drive", "google-drive-ocamlfuse", "onedriver"),
    }
)
"""The FUSE programs that give several machines the same files, and leave the locks to each machine's kernel."""


class Mount(NamedTuple):
    """One line of the table of mounts. `options` are those of the file system, which all its mounts share."""

    kind: str
    source: str
    options: tuple[str, ...]

    @property
    def name(self) -> str:
        """The type of the file system, or for FUSE the program that serves it."""
        if self.kind != "fuse":
            return self.kind.removeprefix("fuse.")
        # A program that sets no subtype names itself in the source, as "NAME" or "NAME#ADDRESS". davfs gives a URL.
        return "davfs" if self.source.startswith(("http://", "https://")) else self.source.partition("#")[0]

    @property
    def has_local_locks(self) -> bool:
        """True if other machines may have the same files, and are known not to see this machine's locks."""
        if self.kind == "fuse" and "#" not in self.source and not self.source.startswith("/"):
            return True  # Drivers of Kubernetes mount a bucket like this, with its name as the source.
        if self.kind.startswith("fuse"):
            return self.name in LOCAL_LOCK_PROGRAMS
        return any(option in self.options for option in LOCAL_LOCK_OPTIONS.get(self.kind, ()))


def mount_with_local_locks(path: str) -> Mount | None:
    """Return the mount that holds `path`, or would hold it, if its locks are known to hold only on this machine.

    Return None also if the path or the table of mounts cannot be read. Using the path then reports any problem."""
    try:
        while not os.path.exists(path) and path not in (".", "/"):
            path = os.path.dirname(path) or "."
        if file_system_magic(path) not in NETWORK_MAGICS:
            return None
        with open(MOUNT_TABLE, "rb") as table:
            mount = find_mount(os.fsdecode(table.read()), os.stat(path).st_dev)
    except OSError:
        return None
    return mount if mount is not None and mount.has_local_locks else None


def find_mount(table: str, device: int) -> Mount | None:
    """Return the mount with this device number from a table in the format of proc_pid_mountinfo(5), or None."""
    wanted = f"{os.major(device)}:{os.minor(device)}"
    for line in table.split("\n"):
        of_mount, separator, of_file_system = line.partition(" - ")
        if separator and of_mount.split(" ")[2] == wanted:
            kind, source, options = of_file_system.split(" ", 2)
            # The kernel writes "#" as an octal escape.
            return Mount(kind, source.replace("\\043", "#"), tuple(options.split(",")))
    return None

"""Finds the user's certificate for a loopback address, if that belongs to a private local cluster of the same user.

Such a cluster uses TLS although its owner has not asked for that, so the owner should not have to name a certificate.
A program that names the cluster's folder finds it there. For a program that has only HOST:PORT, the command that
starts a server leaves the file $XDG_STATE_HOME/nokv/keyring/HOST:PORT. Its first line is the server's pid, and the rest
is the path of the certificate's folder.

An entry holds no secret and grants nothing, because only the owner can read the certificate. It counts only while its
process exists. After a crash, the pid may belong to a zombie or to another process, so the command that starts a server
without such a certificate removes the entry of its address.
"""

import functools
import logging
import os
from pathlib import Path

logger = logging.getLogger("nokv.tls")


def add_entry(host: str, port: int, pid: int, tls_dir: str) -> None:
    """Record that the server `pid` accepts the certificate in `tls_dir`, if this user has a folder for state."""
    if (path := _entry_path(host, port)) is None:
        return
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        path.write_bytes(b"%d\n%b" % (pid, os.fsencode(tls_dir)))
    except OSError as error:
        _warn_once(f"programs must name this cluster by its folder, because its addresses cannot be recorded: {error}")


def remove_entry(host: str, port: int) -> None:
    """Remove the entry of a server that has ended."""
    if (path := _entry_path(host, port)) is not None and os.access(path, os.W_OK):
        path.unlink(missing_ok=True)


def find_certificate(host: str, port: int) -> str | None:
    """Return the folder of the certificate for the server at this address, or None if it has no valid entry."""
    if (path := _entry_path(host, port)) is None:
        return None
    try:
        pid, tls_dir = path.read_bytes().split(b"\n", 1)
        os.kill(int(pid), 0)  # This sends no signal. It fails unless the process exists and is this user's.
    except OSError, ValueError, OverflowError:
        return None
    return os.fsdecode(tls_dir)


@functools.cache
def _warn_once(text: str) -> None:
    logger.warning("%s", text)


def _entry_path(host: str, port: int) -> Path | None:
    """Return the path of an address's entry, or None if the host is not on loopback or the user has no home."""
    host = "127.0.0.1" if host == "localhost" else host
    if host != "::1" and not host.startswith("127."):
        return None
    state = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
    return Path(state, "nokv", "keyring", f"{host}:{port}") if os.path.isabs(state) else None

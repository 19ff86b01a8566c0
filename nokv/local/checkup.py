"""The checks of `nokv doctor`. Each function examines one aspect of this machine and leaves no lasting change."""

import ctypes
import errno
import os
import platform
import re
import resource
import shutil
import socket
import ssl
import statistics
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import nokv
from nokv._ext.base.disk import sync_data
from nokv._ext.threads.scheduling import is_unfiltered
from nokv.cluster.timestamps import physical_ms
from nokv.env.platform import LINUX
from nokv.rpc.tls import RENEW_DAYS, Tls, client_context, split_address

OK, WARNING, PROBLEM = "ok", "warning", "problem"
SYNCS, SYNC_S_MAX = 100, 1.0  # the measurement of a disk ends at either bound
SLOW_SYNC_MS = 10.0
TIME_ERROR = 5  # the result of adjtimex(2) for a clock that is not synchronised
UNSAFE_FILE_SYSTEMS = {
    **dict.fromkeys(("tmpfs", "ramfs"), "it keeps nothing over a restart"),
    **dict.fromkeys(("nfs", "nfs4", "cifs", "smb3"), "locks and mapped files are not reliable over a network"),
}


class Finding(NamedTuple):
    """One result: OK, WARNING or PROBLEM, what was found, and what the user should do about it, if anything."""

    state: str
    detail: str
    next: str = ""


def versions() -> Iterator[Finding]:
    """Check that the engine opens a database, and that the required libraries are installed and new enough."""
    with tempfile.TemporaryDirectory(prefix="nokv-doctor-") as scratch:
        nokv.open(f"{scratch}/db").close()
    yield Finding(OK, f"nokv {nokv.__version__} on Python {platform.python_version()}; the compiled engine works")
    from importlib import metadata  # A promotion imports this module for other checks, and this import is slow.

    try:
        required = metadata.requires("nokv") or []
    except metadata.PackageNotFoundError:
        yield Finding(WARNING, "nokv is not installed as a package, so its libraries were not checked")
        return

    # Match each requirement NAME>=VERSION of the package or of its extra "server". Other extras are left out.
    needs = (re.fullmatch(r'([\w.-]+)>=([\d.]+)(?:; extra == "server")?', line) for line in required)
    for name, least in (need.groups() for need in needs if need):
        try:
            if _numbers(found := metadata.version(name)) < _numbers(least):
                yield Finding(PROBLEM, f"{name} {found} is too old", f"pip install '{name}>={least}'")
        except metadata.PackageNotFoundError:
            yield Finding(WARNING, f"{name} is missing", f"pip install '{name}>={least}'")


def _numbers(version: str) -> list[int]:
    return [int(part) for part in re.findall(r"\d+", version)]


def limits() -> Iterator[Finding]:
    """Check this process's soft limits on open files, on its address space and on the size of a file."""
    files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if files == resource.RLIM_INFINITY:
        yield Finding(OK, "any number of open files")
    elif files >= 4096:
        yield Finding(OK, f"{files:,} open files")
    else:
        detail = f"only {files:,} open files; a server needs one for each connection"
        yield Finding(WARNING if files >= 256 else PROBLEM, detail, "ulimit -n 65536")

    for kind, flag, what in ((resource.RLIMIT_AS, "v", "the address space"), (resource.RLIMIT_FSIZE, "f", "a file")):
        most, _ = resource.getrlimit(kind)
        if most != resource.RLIM_INFINITY:
            yield Finding(WARNING, f"{what} is limited to {most >> 20:,} MiB", f"ulimit -{flag} unlimited")


def ports(addresses: Sequence[str], *, needed: bool) -> Iterator[Finding]:
    """Check that a server could listen on each address. Nothing is sent to a process that occupies a port.

    An address that cannot be used is a problem if it is `needed`, and otherwise only a warning.
    """
    free = []
    for address in addresses:
        host, port = split_address(address, "--addr")
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as listener:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                listener.bind((host, port))
                free.append(address)
            except OSError as error:
                hint = f"find the process that uses it: lsof -i :{port}" if error.errno == errno.EADDRINUSE else ""
                yield Finding(PROBLEM if needed else WARNING, f"{address}: {error.strerror}", hint)
    if free:
        yield Finding(OK, f"free: {', '.join(free)}")


def clock() -> Iterator[Finding]:
    """Check that the kernel considers this machine's clock synchronised."""
    now = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime())
    # A zeroed `struct timex` only queries. The result is -1 if that is forbidden.
    may_ask = LINUX and is_unfiltered()  # A filter of system calls might kill the process for this one.
    state = ctypes.CDLL(None).adjtimex(ctypes.create_string_buffer(512)) if may_ask else -1
    if state == TIME_ERROR:
        yield Finding(WARNING, f"{now}, not synchronised; values expire by this clock", "run an NTP client")
    else:
        yield Finding(OK, f"{now}, {'synchronised' if state >= 0 else 'synchronisation unknown'}")


def cluster_clock(coordinators: list[str], tls_dir: str | None) -> Iterator[Finding]:
    """Compare this machine's clock with the time in a new timestamp of the cluster."""
    with nokv.connect(coordinators, tls_dir=tls_dir, timeout_s=3.0) as client:
        before = time.time()
        theirs = physical_ms(client.timestamp()) / 1000
        # The timestamp was taken between `before` and now, so only a time outside that interval is a difference.
        apart = max(before - theirs, theirs - time.time(), 0)
    if apart > 5:  # a new lease holder starts a few seconds ahead
        yield Finding(WARNING, f"its clock is {apart:,.0f} s from ours", "run an NTP client on every machine")
    else:
        yield Finding(OK, f"its clock is {apart * 1000:,.0f} ms from ours")


def disk(directory: str) -> Iterator[Finding]:
    """Check the free space, file system and fsync latency of the disk that holds `directory`, or will hold it."""
    path = Path(directory).resolve()
    path = next(folder for folder in (path, *path.parents) if folder.is_dir())

    free, kind = shutil.disk_usage(path).free, _file_system(path)
    state = OK
    warning_bytes, problem_bytes = 1 << 30, 128 << 20  # 1 GiB and 128 MiB
    if free < warning_bytes:
        state = PROBLEM if free < problem_bytes else WARNING
    yield Finding(state, f"{free / 1e9:,.1f} GB free in {path}", "" if state == OK else "free some space")
    if kind in UNSAFE_FILE_SYSTEMS:
        yield Finding(WARNING, f"it is {kind}: {UNSAFE_FILE_SYSTEMS[kind]}", "keep data on a local disk")

    times = _sync_times_ms(path)
    usual = statistics.median(times)
    detail = f"a sync takes {usual:.2f} ms, the slowest of {len(times)} took {max(times):.2f} ms"
    if usual > SLOW_SYNC_MS:
        yield Finding(WARNING, detail, "use a faster disk: every write of a cluster waits for a sync")
    else:
        yield Finding(OK, detail)


def _sync_times_ms(folder: Path) -> list[float]:
    """Time syncs after overwriting a preallocated file, which is how the write-ahead log writes."""
    times: list[float] = []
    with tempfile.TemporaryFile(dir=folder, buffering=0) as file:
        file.write(bytes(SYNCS * 4096))
        os.fsync(file.fileno())
        while len(times) < SYNCS and sum(times) < SYNC_S_MAX * 1000:
            os.pwrite(file.fileno(), os.urandom(4096), len(times) * 4096)
            began = time.perf_counter()
            sync_data(file.fileno())
            times.append((time.perf_counter() - began) * 1000)
    return times


def _file_system(path: Path) -> str:
    """Return the type of the file system that holds `path`, or an empty string if it is unknown."""
    table = Path("/proc/self/mounts")
    mounts = [line.split() for line in os.fsdecode(table.read_bytes()).splitlines()] if LINUX and table.exists() else []
    # A line has the device, the mount point with its spaces escaped, and the type.
    kinds = {Path(mount_point.replace("\\040", " ")): kind for _, mount_point, kind, *_ in mounts}
    return next((kinds[folder] for folder in (path, *path.parents) if folder in kinds), "")


def certificates(directory: str) -> Iterator[Finding]:
    """Check the certificates in `directory`. Raise UsageError if the files do not belong together."""
    tls = Tls(directory)
    renew = "make a new one: nokv cert issue CA NAME --renew"
    try:
        own = _verified_certificate(tls)
    except ssl.SSLCertVerificationError as error:
        yield Finding(PROBLEM, f"{tls.files.certificate}: {error.verify_message}", renew)
        return
    authority = max(map(_days_left, tls.client_context().get_ca_certs()), default=RENEW_DAYS)
    if authority < RENEW_DAYS:
        yield Finding(WARNING, f"{tls.files.ca} ends in {authority} days", "make a new authority")
    days = _days_left(own)
    soon = days < RENEW_DAYS
    yield Finding(WARNING if soon else OK, f"{directory} is valid for {days:,} more days", renew if soon else "")


def _days_left(certificate: Any) -> int:
    return round((ssl.cert_time_to_seconds(certificate["notAfter"]) - time.time()) / 86400)


def _verified_certificate(tls: Tls) -> Any:
    """Return the certificate as a server with the same CA sees it, after a TLS handshake in memory."""
    calling = client_context(tls)
    calling.check_hostname = False
    calling.verify_mode = ssl.CERT_NONE  # a client certificate is not valid for the server's side
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    client, server = calling.wrap_bio(back, there), tls.server_context().wrap_bio(there, back, server_side=True)
    for side in (client, server) * 3:  # Each side runs until it needs the other's next message.
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return server.getpeercert()

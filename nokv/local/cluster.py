"""A local cluster: real processes on loopback, or this machine's part of a cluster, described by DIR/cluster.json.

    DIR/cluster.json   each process's name, role, ports, arguments, pid and identity (replaced atomically)
    DIR/started.json   a copy of it, in a machine's folder from `nokv cluster init`, which may be copied there again
    DIR/members.json   what such a folder knows about its cluster (nokv/rpc/folder.py)
    DIR/cluster.lock   locked with flock while a command changes the cluster
    DIR/supervisor.json  the process that starts and restarts the servers of a machine (supervision.py)
    DIR/certificates/  the authority of a private cluster (authority.py)
    DIR/NAME/          the data directory of a process
    DIR/NAME.log       its stdout and stderr

A process is signalled only if its pid and identity still match those recorded at its start. Ports are chosen below the
kernel's ephemeral range, so that no outgoing connection can occupy one when `start` needs it again.
"""

import contextlib
import fcntl
import itertools
import json
import os
import random
import shlex
import signal
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Container, Iterator
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import nokv
from nokv.client.description import CLIENT, FORMAT, client_tls_dir, read_description
from nokv.env.files import OsFiles
from nokv.env.ownership import in_the_way
from nokv.env.paths import exists, local_path
from nokv.env.platform import LINUX
from nokv.env.whole import make_private_directory, replace_file
from nokv.errors import NoKVError, NotFound, PreconditionFailed, Unavailable, UsageError
from nokv.local import processes
from nokv.local.launcher import Launcher, execute
from nokv.local.supervision import Supervision
from nokv.local.systemd import check_no_unit
from nokv.rpc import keyring
from nokv.rpc.folder import OWN_FOLDER, SITE_FILE, SiteFolder, Standing, read_members
from nokv.rpc.tls import split_address
from nokv.server.partition import LOCAL_VARIABLE

if TYPE_CHECKING:
    from nokv.local.reports import ProcessRow, RunReport

DESCRIPTION_FILE = "cluster.json"
STARTED_FILE = "started.json"
AUTHORITY_FOLDER = "certificates"
PORTS = range(20000, 32000)
Options = dict[str, list[str]]
"""Maps a role to further options for `nokv meta-root`, `nokv coordinator` or `nokv serve`."""
LEASE = ("--lease-ttl", "2.5", "--lease-renew-before", "1.3")
"""A shorter lease than the default, which is safe without a network.

A killed holder is replaced after at most 2.4 s instead of 9.5 s, so ids and timestamps are available again within 3 s.
A renewal still has 1.3 s to complete.
"""

SERVER_VARIABLES = ("NOKV_SERVE_", "NOKV_COORDINATOR_", "NOKV_META_ROOT_", "NOKV_CONFIG_FILE", "NOTIFY_SOCKET")
"""Name prefixes of the variables that configure a single server. The servers of a cluster do not inherit them."""
CLIENT_VARIABLES = frozenset({"NOKV_COORDINATOR", "NOKV_FAILPOINT", "NOKV_TLS_DIR"})
"""Environment variables that are meant for the user's commands, and are not passed on to the servers."""
DASHBOARD = "dashboard"
"""Name and role of the dashboard process. It starts last and stops first."""

STOP_ORDER = ("etcd", "store", "coordinator", "meta-root")
START_ORDER = tuple(reversed(STOP_ORDER))
PLANES = frozenset({"meta-root", "coordinator", "store"})
"""The roles whose code the launcher imports."""
STOP_TIMEOUT_S = 15.0
READY_TIMEOUT_S = 60.0
POLL_S = 0.05

Probe = Callable[[str, str], str]
"""A function of (role, address) that returns "" if the process is ready, and otherwise what it is waiting for."""


def _reserve(port: int) -> bool:
    """Reserve a free port by leaving a connection on it in TIME_WAIT. Return False if the port is taken.

    Servers bind with SO_REUSEADDR and can still use the port. This function binds without it, so other callers skip the
    port.
    """
    with socket.socket() as listener:
        try:
            listener.bind(("127.0.0.1", port))
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.listen()
        except OSError:
            return False
        # Without the connection the port is still free, only not reserved.
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), timeout=1.0):
            listener.accept()[0].close()  # the side that closes first keeps its port in TIME_WAIT
    return True


def free_ports(count: int, taken: Container[int] = ()) -> list[int]:
    """Return `count` distinct free loopback ports. No other caller gets them for about a minute."""
    start = random.randrange(len(PORTS))  # Concurrent callers then rarely try the same ports.
    candidates = itertools.chain(PORTS[start:], PORTS[:start])
    ports = list(itertools.islice((port for port in candidates if port not in taken and _reserve(port)), count))
    if len(ports) < count:
        raise Unavailable(f"cannot find {count} free loopback ports", hint="stop something: nokv cluster down --db DIR")
    return ports


@dataclass(slots=True, frozen=True)
class ProcessSpec:
    """Specifies one process of a new cluster. An empty address or directory is chosen automatically."""

    role: str
    id: int
    address: str = ""
    workdir: str = ""


@dataclass(slots=True)
class ProcessRecord:
    """One process in cluster.json. `arguments` is its command line without the leading `nokv`."""

    name: str
    role: str  # meta-root, coordinator, store, etcd, dashboard
    id: int
    address: str
    metrics_address: str
    workdir: str
    log: str
    arguments: list[str] = field(default_factory=list)
    pid: int = 0
    identity: str = ""  # tells the process from a later one with the same pid

    @property
    def state(self) -> str:
        """The state: "running", "dead" (it ended unexpectedly) or "stopped" (never started, or stopped on purpose)."""
        if processes.is_alive(self.pid, self.identity):
            return "running"
        return "dead" if self.pid else "stopped"

    @property
    def is_running(self) -> bool:
        return self.state == "running"


@dataclass(slots=True, frozen=True)
class Outside:
    """The cluster on several machines to which the processes belong. They all use the certificate in `tls_dir`.

    A relative `tls_dir` starts at the folder of cluster.json. A folder without processes only serves clients.
    """

    coordinators: list[str]
    tls_dir: str = ""


@dataclass(slots=True, frozen=True)
class Machine:
    """The machine to which a folder belongs. Other machines call it as `host`."""

    host: str
    listen: str = ""
    """The host on which its servers listen, if that is not `host`."""
    zone: str = ""
    topology: str = ""
    """The file from which its processes are planned at every start. A relative path starts at the folder."""
    number: int = 0
    """The id of all its processes if `nokv cluster init` has made the folder, and otherwise 0."""

    def __post_init__(self) -> None:
        texts = (self.host, self.listen, self.zone, self.topology)
        if type(self.number) is not int or any(type(text) is not str for text in texts):
            raise TypeError("the number of a machine is an integer, and its other fields are strings")


@dataclass(slots=True, frozen=True)
class Promotion:
    """The record of the promotion from which a cluster grows (docs/internals/formats/migration_checkpoint.md)."""

    workdir: str
    replicas: int
    pinned_ts: int = 0  # the timestamp at which the replicas are compared with the original
    report: RunReport | None = None  # the summary of all runs so far
    leaves: bool = False  # True once the source's store has been verified and may be removed
    finished: bool = False


def _absolute(path: str | Path) -> Path:
    return Path(local_path(path) if path else path).absolute()


def _is_database(path: Path) -> bool:
    """Return True if `path` holds the files of a storage engine, as a standalone directory or a store does."""
    return (path / "CURRENT").is_file() or (path / "MODE.json").is_file()


class LocalCluster:
    """Describes, starts and stops the processes of a local cluster.

    No daemon owns the processes. They outlive the command that has started them, and any later command finds them
    through cluster.json. Every change is therefore written to that file before the method returns, and a command that
    changes the cluster does so inside `locked`. The class is not thread-safe.

    If `outside` is None, the whole cluster is here, on loopback. Otherwise the folder belongs to a cluster on several
    machines, and has the processes of one `machine`, the store of a `promotion`, or none at all.
    """

    def __init__(
        self,
        directory: Path,
        records: list[ProcessRecord],
        probe: Probe | None = None,
        *,
        tls_dir: str = "",
        options: Options | None = None,
    ) -> None:
        """Make a description in memory.

        `tls_dir` is a CA's directory, or empty for no TLS. Each process uses TLS_DIR/NAME, and commands TLS_DIR/admin.
        `options` holds further command-line options for each role. They also apply to processes that are added later.
        """
        self.directory = directory
        self.records = records
        self.tls_dir = tls_dir
        self.options: Options = options or {}
        self.outside: Outside | None = None
        self.machine: Machine | None = None
        self.promotion: Promotion | None = None
        self.first_counts: dict[str, int] = {}
        """The number of processes of each role when the cluster was created. Release 0.7.0 did not record it."""
        self.monotonic: Callable[[], float] = time.monotonic
        """The clock for the timeout of `wait_ready`."""
        self._probe = probe
        self._launcher: Launcher | None = None

    @property
    def supervision(self) -> Supervision:
        return Supervision(self.directory)

    @property
    def _is_site_machine(self) -> bool:
        """True for the folder of a numbered machine, which `nokv cluster init` has made."""
        return self.machine is not None and bool(self.machine.number)

    @property
    def own_authority(self) -> str:
        """The `tls_dir` of this cluster if it is private."""
        return str(self.directory / AUTHORITY_FOLDER)

    @property
    def is_private(self) -> bool:
        """True if the cluster uses the authority in its own folder, under whichever path that was named."""
        return bool(self.tls_dir) and os.path.realpath(self.tls_dir) == os.path.realpath(self.own_authority)

    @property
    def client_tls_dir(self) -> str | None:
        """The certificate directory for clients of this cluster, or None without TLS."""
        return client_tls_dir(self._document(), str(self.directory))

    # -- description -------------------------------------------------------------------------------------------------
    @classmethod
    def create(
        cls,
        directory: str | Path,
        *,
        meta_roots: int = 3,
        coordinators: int = 1,
        stores: int = 3,
        seed: str | Path | None = None,
        tls_dir: str | Path | None = None,
        no_tls: bool = False,
        options: Options | None = None,
        promotion: Promotion | None = None,
    ) -> LocalCluster:
        """Describe a new cluster in `directory` without starting it. Store 1 serves `seed` if that is given."""
        path = _absolute(directory)
        plan = cls.resized([], {"meta-root": meta_roots, "coordinator": coordinators, "store": stores})
        if seed is not None:
            plan = [replace(spec, workdir=str(seed)) if (spec.role, spec.id) == ("store", 1) else spec for spec in plan]
        return cls.describe_new(path, plan, tls_dir=tls_dir, no_tls=no_tls, options=options, promotion=promotion)

    @staticmethod
    def resized(plan: list[ProcessSpec], counts: dict[str, int]) -> list[ProcessSpec]:
        """Return `plan` with as many processes of each role as `counts` says. The last ones are dropped or added."""
        resized: list[ProcessSpec] = []
        for role in START_ORDER:
            specs = [spec for spec in plan if spec.role == role]
            count = counts.get(role, len(specs))
            free = (number for number in itertools.count(1) if number not in {spec.id for spec in specs})
            resized += specs[: max(count, 0)]
            resized += [ProcessSpec(role, next(free)) for _ in range(count - len(specs))]
            if role == "meta-root" and count not in (1, 3, 5):
                raise UsageError(f"a cluster has 1, 3 or 5 meta-roots, not {count}")
            if count < 0 or (count == 0 and role == "coordinator"):
                raise UsageError(
                    "a cluster needs at least one coordinator, and the number of stores cannot be negative"
                )
        return resized

    @classmethod
    def describe_new(
        cls,
        path: Path,
        plan: list[ProcessSpec],
        *,
        tls_dir: str | Path | None = None,
        no_tls: bool = False,
        options: Options | None = None,
        outside: Outside | None = None,
        promotion: Promotion | None = None,
    ) -> LocalCluster:
        """Write the description of a new cluster, choosing the ports and directories that `plan` leaves empty.

        With `tls_dir`, also create the CA and the certificates that are missing. Without it, a cluster that is to serve
        a private database gets an authority of its own, unless `no_tls` is true.
        """
        from nokv.local.authority import needs_authority

        databases = [local_path(spec.workdir) if spec.workdir else f"{path}/{spec.role}-{spec.id}" for spec in plan]
        if tls_dir is None and outside is None and not no_tls and needs_authority(databases):
            tls_dir = path / AUTHORITY_FOLDER
        cls.prepare_directory(path)
        ca_dir = str(_absolute(tls_dir)) if tls_dir is not None else ""
        cluster = cls(path, [], tls_dir=ca_dir, options=options)
        cluster.outside = outside
        cluster.promotion = promotion
        cluster.first_counts = dict(Counter(spec.role for spec in plan))
        cluster._add_records(plan)
        return cluster

    def _add_records(self, plan: list[ProcessSpec]) -> list[ProcessRecord]:
        """Give the processes their ports, directories, certificates and command lines, and save the description."""
        # Each process needs up to two ports: one for its service, and one for its metrics.
        addresses = (f"127.0.0.1:{port}" for port in free_ports(2 * len(plan), self._ports()))
        added = []
        for spec in plan:
            name = f"{spec.role}-{spec.id}"
            record = ProcessRecord(
                name=name,
                role=spec.role,
                id=spec.id,
                address=spec.address or next(addresses),
                metrics_address=next(addresses),
                workdir=str(_absolute(spec.workdir) if spec.workdir else self.directory / name),
                log=self.new_log(name),
            )
            added.append(record)
        self.records += added
        self.issue_certificates()
        for record in added:  # A command line names the other processes, so all must be listed first.
            record.arguments = self.arguments(record)
        self.save()
        return added

    @staticmethod
    def prepare_directory(path: Path) -> None:
        """Create the directory for a new cluster. Raise PreconditionFailed if it holds a cluster or a database."""
        if exists(path / DESCRIPTION_FILE):
            raise PreconditionFailed(
                f"{path} already holds a cluster", hint=f"nokv cluster status --db {shlex.quote(str(path))}"
            )
        if exists(path / SITE_FILE) and exists(path / "ca.crt"):
            hint = f"name one of them: nokv cluster up --db {shlex.quote(str(path / 'node-1'))}"
            raise PreconditionFailed(f"{path} holds the folders of several machines", hint=hint)
        if _is_database(path):
            beside = shlex.quote(f"{path}.cluster")
            raise PreconditionFailed(
                f"{path} is a database, and a cluster needs a directory of its own",
                hint=f"nokv migrate run --db {shlex.quote(str(path))} --dir {beside} --keep --dry-run",
            )
        make_private_directory(path)

    def new_log(self, name: str) -> str:
        """Return the path for the log of a new process. It is NAME.log, or NAME.2.log and so on if that exists."""
        names = itertools.chain([name], (f"{name}.{number}" for number in itertools.count(2)))
        paths = (self.directory / f"{stem}.log" for stem in names)
        return str(next(path for path in paths if not os.path.lexists(path)))

    def arguments(self, record: ProcessRecord) -> list[str]:
        """Return the command line that follows from the present description, without the leading `nokv`."""
        if record.role == "coordinator":
            words = ["coordinator", "--coordinator-id", record.name]
        elif record.role == "meta-root":
            words = ["meta-root", "--node-id", str(record.id), "--workdir", record.workdir]
        elif record.role == "etcd":
            words = ["etcd", "--node-id", str(record.id), "--name", record.name, "--workdir", record.workdir]
        else:
            words = ["serve", "--store-id", str(record.id), "--workdir", record.workdir]
        words += self._contact_arguments(record.role)
        words += ["--addr", record.address, "--metrics-addr", record.metrics_address]
        words += self.options.get(record.role, [])
        if self.tls_dir:
            words += ["--tls-dir", str(Path(self.tls_dir) / record.name)]
        return words

    def _contact_arguments(self, role: str) -> list[str]:
        """Return the options with which a process of this role finds the others."""
        if self.outside is not None:  # Meta-roots and coordinators get the topology file among their `options`.
            coordinators = ["--coordinator-addr", ",".join(self.outside.coordinators)] if role == "store" else []
            return coordinators + (["--tls-dir", self.client_tls_dir] if self.client_tls_dir else [])
        if role == "store":
            return _repeated("--coordinator-addr", [record.address for record in self.role("coordinator")])
        if role == "coordinator":
            return [*LEASE, *_repeated("--root-peer", [f"{root.id}={root.address}" for root in self.role("meta-root")])]
        return _repeated("--peer", [f"{peer.id}={peer.address}" for peer in self.role(role)])

    def add_store(self, *, store_id: int = 0) -> ProcessRecord:
        """Add a store to the description without starting it."""
        return self.add("store", number=store_id)

    def add(self, role: str, *, number: int = 0) -> ProcessRecord:
        """Add a store or a coordinator to the description without starting it."""
        self.check_has_coordinator()
        number = number or max((record.id for record in self.role(role)), default=0) + 1
        if any(record.id == number for record in self.role(role)):
            raise PreconditionFailed(f"{role} {number} is already part of {self.directory}")
        return self._add_records([ProcessSpec(role, number)])[0]

    def add_etcd(self, count: int) -> list[str]:
        """Add the members of a new etcd cluster to the description without starting them, and return their names."""
        plan = [ProcessSpec("etcd", number) for number in range(1, count + 1)]
        return [record.name for record in self._add_records(plan)]

    def redescribe(self, records: list[ProcessRecord]) -> list[str]:
        """Replace the records. Stop the processes that are left out or get another command line, and name them.

        The description is saved only at the end, so that it never has a command line that is not in effect. The
        stopped processes keep their pids and count as dead, so that a supervisor restarts them instead of ending.
        """
        wanted = {record.name: record.arguments for record in records}
        outdated = [record for record in self.records if record.arguments != wanted.get(record.name)]
        stopped = [record.name for record in outdated if record.is_running]
        for record in reversed(outdated):
            _terminate(record)
        before = {record.name: record for record in self.records}
        for record in records:
            if record.name in before:
                record.pid, record.identity = before[record.name].pid, before[record.name].identity
        self.records = records
        self.save()
        return stopped

    def _ports(self) -> set[int]:
        """Return the ports of all processes, including the stopped ones."""
        addresses = [address for record in self.records for address in (record.address, record.metrics_address)]
        return {int(address.rpartition(":")[2]) for address in addresses if address}

    def issue_certificates(self) -> None:
        """Create the CA and the certificates that are missing, if the cluster uses TLS."""
        if not self.tls_dir:
            return
        from nokv.local.authority import issue_missing
        from nokv.rpc.roles import Role

        identities: dict[str, tuple[list[str], Role]] = {CLIENT: ([], Role.ADMIN)}
        for record in self.records:
            host, _port = split_address(record.address)
            identities[record.name] = [host], Role.READER if record.role == DASHBOARD else Role.NODE
        issue_missing(Path(self.tls_dir), identities, private=self.is_private)

    @classmethod
    def load(cls, directory: str | Path) -> LocalCluster:
        """Read the description in `directory`. Raise NotFound if there is none, and UsageError if it is malformed."""
        path = _absolute(directory)
        file = path / DESCRIPTION_FILE
        try:
            document = read_description(str(path))
            if "machine" in document and not document["processes"] and (path / STARTED_FILE).exists():
                # The folder has been copied from its site again, which must not make it forget its processes.
                started = json.loads((path / STARTED_FILE).read_bytes())
                document |= {name: started[name] for name in ("processes", "options")}
            records = [ProcessRecord(**record) for record in document["processes"]]
            options = {role: list(words) for role, words in dict(document.get("options", {})).items()}
            cluster = cls(path, records, tls_dir=str(document.get("tls_dir", "")), options=options)
            cluster.outside = Outside(**document["outside"]) if "outside" in document else None
            cluster.machine = Machine(**document["machine"]) if "machine" in document else None
            cluster.promotion = Promotion(**document["promotion"]) if "promotion" in document else None
            cluster.first_counts = {role: int(count) for role, count in dict(document.get("first_counts", {})).items()}
            return cluster
        except FileNotFoundError:
            quoted = shlex.quote(str(path))
            if _is_database(path):
                raise NotFound(f"{path} is a database, not a cluster", hint=f"nokv status --db {quoted}") from None
            raise NotFound(f"{path} holds no cluster", hint=f"nokv cluster up --db {quoted}") from None
        except (ValueError, KeyError, TypeError) as error:
            if isinstance(error, NoKVError):  # Some of our errors are also built-in ones, and say more.
                raise
            raise UsageError(f"{file} is not a cluster description: {error}") from None

    def save(self) -> None:
        text = json.dumps(self._document(), indent=2) + "\n"
        if self._is_site_machine and self.records:
            replace_file(str(self.directory / STARTED_FILE), text.encode(), OsFiles())
        replace_file(str(self.directory / DESCRIPTION_FILE), text.encode(), OsFiles())

    def _document(self) -> dict[str, object]:
        document: dict[str, object] = {
            "format": FORMAT,
            "tls_dir": self.tls_dir,
            "options": self.options,
            "first_counts": self.first_counts,
            "processes": [asdict(record) for record in self.records],
        }
        for name, part in (("outside", self.outside), ("machine", self.machine), ("promotion", self.promotion)):
            if part is not None:
                document[name] = asdict(part)
        return document

    @contextlib.contextmanager
    def locked(self, *, wait: bool = False) -> Iterator[None]:
        """Take the lock for changing the cluster, and reload its description, which another command may change."""
        with self.exclusive("cluster.lock", "another command is changing", wait=wait):
            self.reload()
            yield

    def reload(self) -> None:
        """Read the description again."""
        stored = LocalCluster.load(self.directory)
        self.records = stored.records
        self.options = stored.options
        self.tls_dir = stored.tls_dir
        self.outside = stored.outside
        self.machine = stored.machine
        self.promotion = stored.promotion

    @contextlib.contextmanager
    def exclusive(self, lock_file: str, otherwise: str, *, wait: bool = False) -> Iterator[None]:
        """Hold a lock file in the cluster's directory.

        If it is held, `wait` for it, or else raise PreconditionFailed with a message that starts with `otherwise`.
        """
        path = self.directory / lock_file
        if path.is_symlink():
            raise in_the_way(str(path))
        with open(path, "a", encoding="ascii") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX if wait else fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise PreconditionFailed(
                    f"{otherwise} the cluster in {self.directory}", hint="wait for it, then try again"
                ) from None
            yield

    def role(self, role: str) -> list[ProcessRecord]:
        return [record for record in self.records if record.role == role]

    def check_has_coordinator(self) -> None:
        """Raise UsageError unless the directory holds a whole NoKV cluster."""
        if self.outside is not None:
            hint = f"name the whole cluster: --db {','.join(self.outside.coordinators)}"
            raise UsageError(f"{self.directory} has only this machine's part of a cluster", hint=hint)
        if not self.role("coordinator"):
            endpoints = ",".join(record.address for record in self.role("etcd"))
            hint = f"their data is at etcd://{endpoints}; a NoKV cluster or a dashboard needs another directory"
            raise UsageError(f"{self.directory} has only etcd members", hint=hint)

    def check_has_processes(self) -> None:
        """Raise UsageError for a folder that only names a cluster, because starting or stopping it does nothing."""
        is_machine = self.machine is not None and bool(self.machine.topology)
        if self.outside is not None and not (self.records or self.promotion or is_machine):
            hint = "run this on a machine of the cluster, with its folder: --db node-1"
            raise UsageError(f"{self.directory} is no machine's folder", hint=hint)

    def get(self, name: str) -> ProcessRecord:
        for record in self.records:
            if record.name == name:
                return record
        names = ", ".join(record.name for record in self.records)
        raise NotFound(f"no process {name!r} in {self.directory}", hint=f"one of: {names}")

    @property
    def coordinator_addresses(self) -> list[str]:
        if self.outside is not None:
            given = self.outside.coordinators
            return SiteFolder(self.directory, given).coordinators() if self.outside.tls_dir == OWN_FOLDER else given
        self.check_has_coordinator()
        return [record.address for record in self.role("coordinator")]

    # -- processes ---------------------------------------------------------------------------------------------------
    def start(self, name: str, *, wait: bool = True, environment: dict[str, str] | None = None) -> ProcessRecord:
        """Start one process on its recorded ports; with `wait`, return when it is ready for work.

        If the folder has a supervisor, that starts the process, so that it runs in the supervisor's unit.
        """
        record = self.get(name)
        if record.is_running:
            raise PreconditionFailed(f"{name} already runs with pid {record.pid}")
        supervisor = self.supervision.supervisor()
        if supervisor is not None and supervisor.pid != os.getpid():
            self._start_through_supervisor(record)
        else:
            self.check_may_start()
            self._spawn(record, environment or {})
        if wait:
            self.wait_ready([name])
        return record

    def check_may_start(self) -> None:
        """Raise PreconditionFailed if `start` would refuse every process. Call it before stopping one for a restart."""
        if self._is_site_machine and self.supervision.supervisor() is None:
            check_no_unit(self.directory)

    @contextlib.contextmanager
    def launching(self) -> Iterator[None]:
        """Let the servers of a local cluster that the block starts share their imports, if there are several."""
        stopped = [record.arguments for record in self.records if record.role in PLANES and not record.is_running]
        if not LINUX or self.outside is not None or self._launcher is not None or len(stopped) < 2:
            yield
            return
        self._launcher = launcher = Launcher(_child_environment(is_local=True), stopped)
        try:
            yield
        finally:
            self._launcher = None
            launcher.close()

    def _start_through_supervisor(self, record: ProcessRecord) -> None:
        self.supervision.ask_to_start(record.name)
        started = LocalCluster.load(self.directory).get(record.name)
        if started.pid == record.pid:
            message = f"the supervisor of {self.directory} could not start {record.name}"
            raise Unavailable(message, hint="read its output, which a unit writes to the journal")
        record.pid, record.identity = started.pid, started.identity

    def _spawn(self, record: ProcessRecord, environment: dict[str, str]) -> None:
        arguments = [*record.arguments, *self._learned_arguments(record)]
        with contextlib.suppress(FileExistsError):  # the server reports a file of this name
            make_private_directory(record.workdir)
        _forget_certificate(record.address)
        log_mode = 0o600 if self.is_private else 0o660  # A log may name the keys at which regions begin.
        os.close(os.open(record.log, os.O_WRONLY | os.O_APPEND | os.O_CREAT, log_mode))
        start = self._launcher.start if self._launcher is not None and record.role in PLANES else execute
        with processes.uninterrupted(), processes.hangup_blocked():
            record.pid = start(arguments, record.log, _child_environment(is_local=self.outside is None) | environment)
            record.identity = processes.identify(record.pid)
            self.save()
            if self.is_private:
                keyring.add_entry(*split_address(record.address), record.pid, os.path.join(self.tls_dir, CLIENT))

    def _learned_arguments(self, record: ProcessRecord) -> list[str]:
        """Return the options that follow from what a site's machine knows about its cluster.

        They are not recorded, because they matter only at a start, so that a change is no reason for a restart.
        """
        if not self._is_site_machine or self.outside is None:
            return []
        from nokv.cluster.multiraft.membership.directory import read_member

        known = read_members(self.directory)
        cluster_id = known.cluster_id
        if not cluster_id and record.role == "meta-root":
            # A folder of release 0.8.0, or one that was copied again, lacks the id. The meta-root's data may have it.
            member = read_member(record.workdir, OsFiles())
            cluster_id = "" if member is None else member.cluster_id
        words = ["--cluster-id", cluster_id] if cluster_id else []
        if record.role == "store":
            further = [address for address in known.coordinators if address not in self.outside.coordinators]
            return words + [f"--coordinator-addr={address}" for address in further]
        # Only a meta-root that a recovery has given to this machine names itself, because the topology lacks it.
        rebuilt = {root.id: root.address for root in self.role("meta-root") if "--peer" in root.arguments}
        if known.standing is Standing.FOUNDS and not cluster_id and not rebuilt:
            # To create a cluster, a meta-root waits for all the others that it knows of, so it gets no contacts.
            return words
        if record.role == "meta-root":
            words.append("--join")
        return words + [f"--contact={number}={address}" for number, address in {**rebuilt, **known.meta_roots}.items()]

    def start_all(self, *, wait: bool = True, without: Container[str] = ()) -> None:
        """Start the processes that do not run, role by role, except for those named in `without`."""
        for record in self.records:  # a drill that was killed may have left one paused
            processes.send_signal(record.pid, record.identity, signal.SIGCONT)
        with self.launching():
            for role in (*START_ORDER, DASHBOARD):
                stopped = [one for one in self.role(role) if not one.is_running and one.name not in without]
                names = [record.name for record in stopped if not self.is_run_by_others(record)]
                for name in names:
                    self.start(name, wait=False)
                if wait:
                    self.wait_ready(names)

    def is_run_by_others(self, record: ProcessRecord) -> bool:
        """Return True for the store of a joined directory that a service manager, for example, has taken over."""
        if self.outside is None or self.promotion is None or record.is_running:
            return False
        probe = _default_probe(self.client_tls_dir, needs_quorum=False)
        waits_for = probe(record.role, record.address)
        return not waits_for  # A store is ready at the address, although we have started none.

    def wait_ready(
        self, names: list[str], timeout_s: float = READY_TIMEOUT_S, cancelled: threading.Event | None = None
    ) -> None:
        """Wait until all named processes are ready, or another thread sets `cancelled`.

        Raise Unavailable if one exits, quoting the end of its log, or if the timeout passes, saying what it is waiting
        for. The timeout starts again while a process is still reading its directory.
        """
        probe = self._probe or _default_probe(self.client_tls_dir, needs_quorum=self.outside is None)
        deadline = self.monotonic() + timeout_s
        records = [self.get(name) for name in names]
        for record in records:
            faults = processes.page_faults(record.pid)
            while True:
                for started in records:  # A process that has exited may be the reason why this one is not ready.
                    _check_alive(started)
                waits_for = probe(record.role, record.address)
                if not waits_for:
                    break
                if self.monotonic() > deadline:
                    # A process that causes page faults and does not listen yet is still reading its directory.
                    faults_before = faults
                    faults = processes.page_faults(record.pid)
                    if faults == faults_before or _listens(record.address):
                        message = f"{record.name} is not ready after {timeout_s:g} s: {waits_for}"
                        raise Unavailable(message, hint=f"read {record.log}")
                    deadline = self.monotonic() + timeout_s
                if (cancelled or threading.Event()).wait(POLL_S):
                    return

    def kill(self, name: str) -> None:
        """Send SIGKILL and wait until the process is gone. The record keeps its pid, so its state is "dead"."""
        record = self.get(name)
        if not processes.send_signal(record.pid, record.identity, signal.SIGKILL):
            raise PreconditionFailed(
                f"{name} does not run", hint=f"nokv cluster start {name} --db {shlex.quote(str(self.directory))}"
            )
        processes.wait_gone(record.pid, record.identity, STOP_TIMEOUT_S)

    def stop(self, name: str) -> bool:
        """Send SIGTERM, and SIGKILL if the process does not exit in time. Return False if it had to be killed."""
        record = self.get(name)
        orderly = _terminate(record)
        record.pid, record.identity = 0, ""
        self.save()
        return orderly

    def stop_all(self) -> list[str]:
        """Stop stores, then coordinators, then meta-roots. Return the names of those that had to be killed.

        The supervisor of a machine ends, too.
        """
        killed = []
        for role in (DASHBOARD, *STOP_ORDER):
            for record in self.role(role):
                processes.send_signal(record.pid, record.identity, signal.SIGTERM)
            for record in self.role(role):
                orderly = self.stop(record.name)
                if not orderly:
                    killed.append(record.name)
        self.supervision.dismiss()
        return killed

    def describe(self) -> list[ProcessRow]:
        return [
            {
                "name": record.name,
                "role": record.role,
                "address": record.address,
                "metrics_address": record.metrics_address,
                "pid": record.pid if record.is_running else None,
                "state": record.state,
                "workdir": record.workdir,
                "log": record.log,
            }
            for record in self.records
        ]


def _check_alive(record: ProcessRecord) -> None:
    processes.wait_gone(record.pid, record.identity, 0.0)  # This reaps a child that has exited.
    if not record.is_running:
        raise Unavailable(f"{record.name} stopped while starting: {last_error(record.log)}", hint=f"read {record.log}")


def _terminate(record: ProcessRecord) -> bool:
    """End the process if it runs, and remove its entry from the keyring. Return False if it had to be killed."""
    orderly = _end_process(record.pid, record.identity)
    if record.pid:
        _forget_certificate(record.address)
    return orderly


def _forget_certificate(address: str) -> None:
    """Remove the keyring's entry for an address, unless another cluster's server has taken the port."""
    host, port = split_address(address)
    if keyring.find_certificate(host, port) is None or not _listens(address):
        keyring.remove_entry(host, port)


def _end_process(pid: int, identity: str) -> bool:
    processes.send_signal(pid, identity, signal.SIGCONT)  # a drill may have paused it
    was_running = processes.send_signal(pid, identity, signal.SIGTERM)
    if not was_running or processes.wait_gone(pid, identity, STOP_TIMEOUT_S):
        return True
    processes.send_signal(pid, identity, signal.SIGKILL)
    processes.wait_gone(pid, identity, STOP_TIMEOUT_S)
    return False


def _repeated(option: str, values: list[str]) -> list[str]:
    return [word for value in values for word in (option, value)]


def _listens(address: str) -> bool:
    from nokv.local.readiness import connect_error

    return not connect_error(address, 1.0)


def _child_environment(*, is_local: bool) -> dict[str, str]:
    """Return the environment of a server, which imports the same copy of nokv as this process."""
    root = str(Path(next(iter(nokv.__path__))).parent)
    path = [root, *filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))]
    kept = [name for name in os.environ if name not in CLIENT_VARIABLES and not name.startswith(SERVER_VARIABLES)]
    environment = {name: os.environ[name] for name in kept}
    if is_local:
        environment[LOCAL_VARIABLE] = "1"
    return {**environment, "PYTHONPATH": os.pathsep.join(path), "PYTHONUNBUFFERED": "1"}


def _default_probe(tls_dir: str | None, *, needs_quorum: bool) -> Probe:
    from nokv.local.readiness import probe
    from nokv.rpc.tls import load_tls

    return partial(probe, tls=load_tls(tls_dir), needs_quorum=needs_quorum)


def last_error(path: str, size: int = 600) -> str:
    """Return the last error near the end of a log, or else its last line."""
    try:
        with open(path, "rb") as log:
            log.seek(max(os.fstat(log.fileno()).st_size - size, 0))
            text = log.read(size).decode("utf-8", "replace")
    except FileNotFoundError:
        return "no log"
    lines = [line for line in text.splitlines() if line.strip()]
    errors = [line for line in lines if "error" in line.lower()]
    return (errors or lines or ["empty log"])[-1].strip()

"""Prepares a cluster on several machines: one folder for each machine and for each kind of client.

    SITE/site.json        the machines, from which everything else except the keys is derived
    SITE/ca.crt, ca.key   the authority, which stays here
    SITE/topology.json    the addresses of all servers
    SITE/node-N/          a certificate, cluster.json, members.json, a copy of the topology and a systemd unit
    SITE/source/, app/, admin/   a certificate, cluster.json and members.json

The operator copies each folder to its machine, so this module calls no server. `edit_site` computes a changed site in
memory, `write_site` brings the files up to date, and changes.py then changes the running cluster.

A machine's number is its position in site.json, counted from 1, and the id of its processes. The cluster never accepts
a removed id again, so a former machine stays in the list. site.json is written first, and each later step adds only
what is missing or outdated, so a repeated call continues. docs/internals/formats/site.md describes the files.
"""

import datetime
import fcntl
import ipaddress
import os
import re
import shlex
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from pathlib import Path

import msgspec

from nokv.api.hints import Hint, Needs
from nokv.env.files import OsFiles
from nokv.env.paths import exists
from nokv.env.whole import make_private_directory, replace_file
from nokv.errors import PreconditionFailed, UsageError
from nokv.local.cluster import LocalCluster, Machine, Outside
from nokv.local.machine import ROOT_PORT, join_address
from nokv.local.topology import CoordinatorSection, MetaRootSection, RootPeer, StoreSection, Topology
from nokv.local.units import refresh_unit
from nokv.rpc.certificates import CA_KEY_FILE, check_host, hosts_in, init_ca, issue
from nokv.rpc.folder import MEMBERS_FILE, OWN_FOLDER, SITE_FILE, Members, Standing, read_members, write_members
from nokv.rpc.roles import Role
from nokv.rpc.tls import CA_FILE, CERTIFICATE_FILE, Tls

TOPOLOGY_FILE = "topology.json"
FORMAT = 1
COORDINATOR_PORT = 2379
STORE_PORT = 20160
META_ROOTS = 3
NODES_MAX = 1000
ZONE_CHARACTERS_MAX = 64
FORMER_MAX = 6
"""Maximum number of former machines at which a new folder looks for its cluster."""
SITE_BYTES_MAX = 2 << 20
WILDCARDS = ("0.0.0.0", "::")


class Node(msgspec.Struct, forbid_unknown_fields=True):
    """A machine with a coordinator and a store. A former one stays listed, so that its number is not used again."""

    machine: Machine
    has_meta_root: bool = False
    replaced_by: int = 0
    """The number of its successor, its own number if it was removed without one, or 0 while it is a member."""

    @property
    def is_former(self) -> bool:
        """True if the machine has been replaced or removed."""
        return self.replaced_by != 0

    @property
    def has_successor(self) -> bool:
        return self.is_former and self.replaced_by != self.machine.number

    def is_at(self, machine: Machine) -> bool:
        """Return True if `machine` has one of this node's names or addresses."""
        return not set(_hosts(self.machine)).isdisjoint(_hosts(machine))

    @property
    def coordinator_address(self) -> str:
        return join_address(self.machine.host, COORDINATOR_PORT)

    @property
    def root_address(self) -> str:
        return join_address(self.machine.host, ROOT_PORT)


class _Version(msgspec.Struct):
    """The only field of site.json that every format has."""

    format: int


class Site(msgspec.Struct, forbid_unknown_fields=True):
    """The contents of site.json. `source` is the machine from which a directory is to be moved into the cluster."""

    format: int
    nodes: list[Node]
    source: Machine | None = None

    @property
    def active(self) -> list[Node]:
        return [node for node in self.nodes if not node.is_former]

    def find(self, host: str) -> Node:
        """Return the latest machine with this name or address, even if it was replaced."""
        for node in reversed(self.nodes):
            if _host(host) in _hosts(node.machine):
                return node
        hosts = ", ".join(node.machine.host for node in self.active)
        raise UsageError(f"the site has no machine {host}", hint=f"one of: {hosts}")

    def successor_of(self, node: Node) -> Node | None:
        """Return the machine that has a former one's place now. A successor may have been replaced too."""
        for _ in self.nodes:  # The steps are bounded, because an edited file may have a cycle.
            if not node.has_successor:
                break
            node = self.nodes[node.replaced_by - 1]
            if not node.is_former:
                return node
        return None

    @property
    def meta_roots_missing(self) -> int:
        wanted = META_ROOTS if len(self.active) >= META_ROOTS else 1
        return wanted - sum(node.has_meta_root for node in self.active)

    @property
    def folders(self) -> dict[str, tuple[Role, Machine | None]]:
        """The role of each folder's certificate, and its machine."""
        machines = {f"node-{node.machine.number}": node.machine for node in self.active}
        machines |= {"source": self.source} if self.source is not None else {}
        servers = {name: (Role.NODE, machine) for name, machine in machines.items()}
        return {**servers, "app": (Role.WRITER, None), "admin": (Role.ADMIN, None)}


def parse_machine(text: str, option: str) -> Machine:
    """Parse HOST[,zone=NAME][,advertise=HOST]. `option` names the text in errors."""
    first, *others = text.split(",")
    fields = {name: value for name, _, value in (part.partition("=") for part in others)}
    known = {"advertise"} if option == "--source" else {"zone", "advertise"}
    has_repeats = len(fields) < len(others)
    if has_repeats or not known.issuperset(fields) or "" in fields.values():
        form = "HOST[,zone=NAME][,advertise=HOST]" if "zone" in known else "HOST[,advertise=HOST]"
        raise UsageError(f"{option} {text!r} is not {form}", hint="give each machine a --host of its own")
    return _machine(first, fields.get("advertise", first), fields.get("zone", ""))


def _machine(listen: str, host: str, zone: str) -> Machine:
    listen, host = _host(listen), _host(host)
    if host in WILDCARDS:
        raise UsageError(f"no other machine can call {host}", hint="add ,advertise=HOST with its real name")
    if len(zone) > ZONE_CHARACTERS_MAX or not zone.isprintable():
        raise UsageError(f"{zone!r} is no zone, which has up to {ZONE_CHARACTERS_MAX} printable characters")
    return Machine(host, "" if listen == host else listen, zone)


def _host(text: str) -> str:
    """Return the usual spelling of a host. Refuse patterns, scoped addresses, and mistyped ones such as 10.0.0.256."""
    host = check_host(text).lower()
    if "%" not in host:
        with suppress(ValueError):
            return str(ipaddress.ip_address(host))
    # A name consists of DNS labels. Its last label is no number, or it would be a mistyped address.
    if not re.fullmatch(r"([a-z0-9-]{1,63}\.)*(?!\d+$)[a-z0-9-]{1,63}", host):
        raise UsageError(f"{text!r} is neither the name nor the address of a machine")
    return host


def edit_site(
    before: Site,
    say: Callable[[str], None],
    machines: Sequence[Machine] = (),
    *,
    source: Machine | None = None,
    replaced: str | None = None,
    removed: Sequence[str] = (),
) -> Site:
    """Return the site with these changes. The last of `machines` takes the place of the machine `replaced`."""
    site = Site(FORMAT, [msgspec.structs.replace(node) for node in before.nodes], source or before.source)
    for host in removed:
        _remove(site, site.find(host))
    named = _add(site, machines, None if replaced is None else _host(replaced))
    if len(site.nodes) > NODES_MAX:
        raise UsageError(f"a site has at most {NODES_MAX} machines, including the replaced ones")

    left_out = ", ".join(node.machine.host for node in site.active if node not in named)
    new = [node for node in named if node.machine.number > len(before.nodes)]
    names_new_and_known = 0 < len(new) < len(named)
    if left_out and names_new_and_known:  # The list was repeated with another host, perhaps to correct a typo.
        say(f"warning  the site also keeps {left_out}. If that was a mistake and nothing runs yet, use a new SITE")
    return site


def write_site(directory: Path, site: Site, say: Callable[[str], None], *, earlier: Path | None = None) -> None:
    """Write the site and its folders. No key is overwritten.

    `earlier` is a folder of the site's running cluster, if the site is made again after its loss.
    """
    before = load_site(directory)
    _check_certificates(directory, site)
    # This is read before anything is written, because a folder without a certificate counts as new.
    members = _members(directory, before, site, earlier)

    # 1. Write the site and its authority.
    make_private_directory(directory)
    _write(directory / SITE_FILE, site)
    now = datetime.datetime.now(datetime.UTC)
    if not exists(directory / CA_FILE):
        init_ca(directory, resume=True, now=now, name=f"NoKV CA {now:%Y-%m-%d %H:%M:%S}" if earlier else "NoKV CA")
    if earlier is not None:  # The folders trust both authorities, so that they can be exchanged one by one.
        own = (directory / CA_FILE).read_bytes()
        trusted = (earlier / CA_FILE).read_bytes()
        if trusted not in own:
            replace_file(str(directory / CA_FILE), own + trusted, OsFiles())

    # 2. Write the topology. A file that follows from neither the old site nor the new one is set aside.
    topology = _topology(site.active)
    expected = {_encode(_topology(version.active)) for version in (before, site) if version.active}

    def write_topology(path: Path) -> None:
        if path.exists() and path.read_bytes() not in expected:
            kept = path.rename(f"{path}.{now:%Y%m%dT%H%M%S}")
            say(f"warning  {path} was edited or outdated, and is written again. The previous one is {kept}")
        _write(path, topology)

    write_topology(directory / TOPOLOGY_FILE)

    # 3. Write the folders.
    outside = Outside([topology.coordinator.addr, *topology.coordinator.standbys], tls_dir=OWN_FOLDER)
    for name, (role, machine) in site.folders.items():
        folder = directory / name
        make_private_directory(folder)
        if not (folder / MEMBERS_FILE).exists() or read_members(folder) != members[name]:
            write_members(folder, members[name])
        if not (folder / CERTIFICATE_FILE).exists():
            issue(directory, name, _hosts(machine), role=role, now=now)
        else:
            with suppress(UsageError):  # An unusable certificate is reported later, by the program that loads it.
                if expiry := Tls(folder).expiry_warning(now.timestamp()):
                    say(f"warning  {expiry}")
        if machine is not None and machine.topology:
            write_topology(folder / TOPOLOGY_FILE)
        _describe(folder, outside, machine)


def _members(directory: Path, before: Site, site: Site, earlier: Path | None) -> dict[str, Members]:
    """Return what each folder is to know about the cluster.

    Only the machines of the first call may found it, and only until a folder here has met it. The former machines are
    named until the cluster is known to be without them, because they may be all that it consists of so far.
    """
    present = {name: read_members(directory / name) for name in site.folders}
    known = present["admin"] if earlier is None else read_members(earlier)
    cluster_id = next((folder.cluster_id for folder in (known, *present.values()) if folder.cluster_id), "")
    listed = {*known.coordinators, *(node.coordinator_address for node in before.active)}
    replaced = (node for node in site.nodes if node.is_former)
    former = [node for node in replaced if node.coordinator_address in listed or not cluster_id]
    nodes = [*site.active, *former[-FORMER_MAX:]]
    coordinators = tuple(dict.fromkeys(node.coordinator_address for node in nodes))
    meta_roots = {node.machine.number: node.root_address for node in nodes if node.has_meta_root}

    successors = {node.replaced_by for node in site.nodes}
    members = {}
    for name, (_, machine) in site.folders.items():
        number = machine.number if machine else 0  # The folders of clients and of the source have no number.
        standing = present[name].standing
        is_new = not any((directory / name / file).exists() for file in (MEMBERS_FILE, CERTIFICATE_FILE))
        # Machine 1 may always found, in case the first call was interrupted. The others take part in its founding.
        is_added_later = is_new and bool(before.nodes)
        if number > 1 and (number in successors or is_added_later):
            standing = Standing.JOINS
        members[name] = Members(cluster_id, coordinators, meta_roots, standing)
    return members


@contextmanager
def site_locked(directory: Path, say: Callable[[str], None]) -> Iterator[None]:
    """Keep other commands from changing an existing site during the block. Wait for one that is doing so."""
    if not directory.is_dir():
        yield
        return
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            say(f"waiting for another command that is changing {directory}")
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def load_site(directory: Path) -> Site:
    """Return the site in `directory`, which is empty if there is none yet."""
    path = directory / SITE_FILE
    if not exists(path):
        names = set(os.listdir(directory) if directory.exists() else ())
        if others := sorted(names - {CA_FILE, CA_KEY_FILE, f"{SITE_FILE}.tmp"}):
            raise PreconditionFailed(f"{directory} holds something else: {others[0]}", hint="name a new directory")
        return Site(FORMAT, [])
    with path.open("rb") as file:
        return decode_site(file.read(SITE_BYTES_MAX + 1), str(path))


def decode_site(data: bytes, path: str) -> Site:
    """Parse site.json, which a user may have edited. Raise UsageError unless `write_site` could have written it."""
    try:
        if len(data) > SITE_BYTES_MAX:
            raise UsageError(f"it is larger than {SITE_BYTES_MAX} bytes")
        if (version := msgspec.json.decode(data, type=_Version).format) == FORMAT:
            return _checked(msgspec.json.decode(data, type=Site))
    except (UsageError, msgspec.DecodeError, UnicodeError, RecursionError) as error:
        hint = "undo the edit. The options of `nokv cluster init` add, change and replace machines"
        raise UsageError(f"{path} is not the description of a site: {error}", hint=hint) from None
    raise UsageError(f"{path}: format {version} is not {FORMAT}", hint="use the matching nokv")


def _checked(site: Site) -> Site:
    """Return the site. Raise UsageError if it breaks one of the rules in docs/internals/formats/site.md."""
    for number, node in enumerate(site.nodes, 1):
        _check_machine(node.machine, topology=TOPOLOGY_FILE, number=number)
    if site.source is not None:
        _check_machine(site.source, topology="", number=0)
    if not all(0 <= node.replaced_by <= len(site.nodes) for node in site.nodes):
        raise UsageError("a replaced_by is not the number of a machine")
    hosts = [host for node in site.active for host in _hosts(node.machine)]
    if len(set(hosts)) < len(hosts):
        raise UsageError("two machines have the same host")
    if site.meta_roots_missing:
        raise UsageError(f"{META_ROOTS} machines must have a meta-root, or one if there are fewer")
    return site


def _check_machine(machine: Machine, *, topology: str, number: int) -> None:
    """Raise UsageError unless the machine has this topology and number, and its hosts have their usual spelling."""
    parsed = _machine(machine.listen or machine.host, machine.host, machine.zone)
    wanted = replace(parsed, topology=topology, number=number)
    if machine != wanted:
        raise UsageError(f"{machine.host} should be {msgspec.json.encode(wanted).decode()}")


def _add(site: Site, machines: Sequence[Machine], replaced: str | None) -> list[Node]:
    """Add the new machines to `site`, update the known ones, and decide which have a meta-root.

    Return the nodes that `machines` name, both new and known.
    """
    named: list[Node] = []
    for machine in machines:
        if replaced in _hosts(machine):  # The user may repeat the original list of hosts.
            continue
        node = next((node for node in site.active if node.is_at(machine)), None)
        if node is None:
            node = Node(replace(machine, topology=TOPOLOGY_FILE, number=len(site.nodes) + 1))
            site.nodes.append(node)
        elif node in named:
            raise UsageError(f"--host names the machine {machine.host} twice")
        elif machine.listen:
            node.machine = replace(node.machine, host=machine.host, listen=machine.listen)
        node.machine = replace(node.machine, zone=machine.zone or node.machine.zone)
        named.append(node)
    if replaced is not None:
        _replace(site, replaced, named)
    if not site.active:
        raise UsageError("a cluster needs a machine", hint="--host HOST, once for each")
    without_meta_root = [node for node in site.active if not node.has_meta_root]
    for node in without_meta_root[: site.meta_roots_missing]:
        node.has_meta_root = True
    _checked(site)
    return named


def _replace(site: Site, host: str, named: list[Node]) -> None:
    """Let the last of the `named` machines take the place of `host`, unless an earlier call has done that."""
    old = site.find(host)
    if old.is_former:
        if (successor := site.successor_of(old)) is None:
            raise UsageError(f"{host} has been removed already", hint="add the new machine instead")
        if named and successor not in named:
            present, wanted = successor.machine.host, named[-1].machine.host
            again = Hint(
                "cluster replace SITE {} --with {}",
                present,
                wanted,
                needs=Needs.NOTHING,
                note="to replace that one too",
            )
            raise UsageError(f"{successor.machine.host} has replaced {host} already", hint=again)
        return
    if not named or named[-1].has_meta_root:
        hint = (
            "name another address, with --with or the last --host. A machine that has only lost its disk just needs "
            "its folder again, and after a recovery also `nokv cluster add`"
        )
        raise UsageError(f"{host} needs a new machine to take its place", hint=hint)
    old.replaced_by = named[-1].machine.number
    named[-1].has_meta_root = old.has_meta_root


def _remove(site: Site, old: Node) -> None:
    """Take a machine out of `site`. Its meta-root goes to the first machine that has none."""
    if old.is_former:
        return
    if not old.has_meta_root:
        old.replaced_by = old.machine.number
    elif (successor := next((node for node in site.active if not node.has_meta_root), None)) is not None:
        old.replaced_by = successor.machine.number
        successor.has_meta_root = True
    else:
        hint = Hint("cluster replace SITE {} --with NEW_HOST", old.machine.host, needs=Needs.NOTHING)
        raise PreconditionFailed(f"no other machine can take over the meta-root of {old.machine.host}", hint=hint)


def _hosts(machine: Machine | None) -> list[str]:
    """Return the names that a machine's certificate needs."""
    return [] if machine is None else [host for host in (machine.host, machine.listen) if host not in ("", *WILDCARDS)]


def _check_certificates(directory: Path, site: Site) -> None:
    """Raise PreconditionFailed if a certificate that exists would not fit the site."""
    for name, (_, machine) in site.folders.items():
        certificate = directory / name / CERTIFICATE_FILE
        if not certificate.exists():
            continue
        if not (directory / CA_FILE).exists() and not (directory / CA_KEY_FILE).exists():
            raise PreconditionFailed(
                f"{directory} has lost its authority", hint=f"put {CA_FILE} and {CA_KEY_FILE} back"
            )
        if missing := [host for host in _hosts(machine) if host not in hosts_in(certificate)]:
            hosts = [word for host in _hosts(machine) for word in ("--host", host)]
            renew = shlex.join(["nokv", "cert", "issue", str(directory), name, "--renew", *hosts])
            raise PreconditionFailed(f"{certificate} does not name {missing[0]}", hint=f"first replace it: {renew}")


def _topology(nodes: list[Node]) -> Topology:
    first, *others = (node.coordinator_address for node in nodes)
    roots = [RootPeer(node.machine.number, node.root_address) for node in nodes if node.has_meta_root]
    return Topology(
        meta_root=MetaRootSection(roots),
        coordinator=CoordinatorSection(first, standbys=others),
        stores=[StoreSection(node.machine.number, join_address(node.machine.host, STORE_PORT)) for node in nodes],
    )


def _describe(folder: Path, outside: Outside, machine: Machine | None) -> None:
    """Write cluster.json and the unit. A folder that is run in this place keeps its processes and their options."""
    cluster = LocalCluster.load(folder) if (folder / "cluster.json").exists() else LocalCluster(folder, [])
    if (cluster.outside, cluster.machine) != (outside, machine):
        with cluster.locked(wait=True) if cluster.records else nullcontext():
            cluster.outside, cluster.machine = outside, machine
            cluster.save()
    refresh_unit(cluster)


def _encode(value: msgspec.Struct) -> bytes:
    return msgspec.json.format(msgspec.json.encode(value), indent=2) + b"\n"


def _write(path: Path, value: msgspec.Struct) -> None:
    data = _encode(value)
    if not path.exists() or path.read_bytes() != data:
        replace_file(str(path), data, OsFiles())

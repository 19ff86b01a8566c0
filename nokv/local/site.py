"""Prepares a cluster on several machines: one folder for each machine and for each kind of client.

    SITE/site.json        the machines, from which everything else except the keys is derived
    SITE/ca.crt, ca.key   the authority, which stays here
    SITE/topology.json    the addresses of all servers
    SITE/node-N/          a certificate, cluster.json, a copy of the topology and a systemd unit
    SITE/source/, app/, admin/   a certificate and cluster.json

site.json is written first, and each later step adds only what is missing or outdated, so a repeated call continues.
"""

from __future__ import annotations

import datetime
import os
import shlex
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import msgspec

from nokv.env.files import OsFiles
from nokv.env.whole import make_private_directory, replace_file
from nokv.errors import PreconditionFailed, UsageError
from nokv.local.cluster import SITE_FILE, LocalCluster, Machine, Outside
from nokv.local.machine import join_address
from nokv.local.topology import CoordinatorSection, MetaRootSection, RootPeer, StoreSection, Topology
from nokv.local.units import refresh_unit
from nokv.rpc.certificates import CA_KEY_FILE, check_host, hosts_in, init_ca, issue
from nokv.rpc.roles import Role
from nokv.rpc.tls import CA_FILE, CERTIFICATE_FILE

__all__ = ["Node", "Site", "init_site", "parse_machine"]

TOPOLOGY_FILE = "topology.json"
FORMAT = 1
ROOT_PORT, COORDINATOR_PORT, STORE_PORT = 2380, 2379, 20160
META_ROOTS = 3
WILDCARDS = ("0.0.0.0", "::")


class Node(msgspec.Struct, forbid_unknown_fields=True):
    """A machine with a coordinator and a store. A replaced one stays listed, so that its number is not used again."""

    machine: Machine
    has_meta_root: bool = False
    replaced_by: int = 0

    @property
    def root_address(self) -> str:
        return join_address(self.machine.host, ROOT_PORT)


class Site(msgspec.Struct, forbid_unknown_fields=True):
    format: int
    nodes: list[Node]
    source: Machine | None = None

    @property
    def active(self) -> list[Node]:
        return [node for node in self.nodes if not node.replaced_by]

    def find(self, host: str) -> Node:
        """Return the latest machine with this name or address, even if it was replaced."""
        for node in reversed(self.nodes):
            if check_host(host) in _hosts(node.machine):
                return node
        hosts = ", ".join(node.machine.host for node in self.active)
        raise UsageError(f"the site has no machine {host}", hint=f"one of: {hosts}")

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
    known = {"zone", "advertise"} if option == "--host" else {"advertise"}
    if len(fields) < len(others) or not fields.keys() <= known or not all(fields.values()):
        form = f"HOST{'[,zone=NAME]' * ('zone' in known)}[,advertise=HOST]"
        raise UsageError(f"{option} {text!r} is not {form}", hint="give each machine a --host of its own")
    listen, host, zone = check_host(first), check_host(fields.get("advertise", first)), fields.get("zone", "")
    if host in WILDCARDS or "*" in host + listen:
        raise UsageError(f"no other machine can call {option} {text}", hint="add ,advertise=HOST with its real name")
    if len(zone) > 64 or not zone.isprintable():
        raise UsageError(f"{option} {text!r}: a zone has up to 64 printable characters")
    return Machine(host, "" if listen == host else listen, zone)


def init_site(
    directory: Path, machines: Sequence[Machine], source: Machine | None, replaced: str | None
) -> tuple[Site, Site]:
    """Create or extend a site, and return it as it was and as it is now. No key is overwritten.

    The last of `machines` takes the place of the machine `replaced`.
    """
    before, site = _load(directory), _load(directory)
    site.source = source or site.source
    _add(site, machines, None if replaced is None else check_host(replaced))
    _check_certificates(directory, site)

    make_private_directory(directory)
    _write(directory / SITE_FILE, site)
    now = datetime.datetime.now(datetime.UTC)
    if not (directory / CA_FILE).exists():
        init_ca(directory, resume=True, now=now)
    topology = _topology(site.active)
    _write(directory / TOPOLOGY_FILE, topology)
    outside = Outside([topology.coordinator.addr, *topology.coordinator.standbys], tls_dir=".")
    for name, (role, machine) in site.folders.items():
        folder = directory / name
        if not (folder / CERTIFICATE_FILE).exists():
            issue(directory, name, _hosts(machine), role=role, now=now)
        if machine is not None and machine.topology:
            _write(folder / TOPOLOGY_FILE, topology)
        _describe(folder, outside, machine)
    return before, site


def _load(directory: Path) -> Site:
    path = directory / SITE_FILE
    if not path.exists():
        names = set(os.listdir(directory) if directory.exists() else ())
        if others := sorted(names - {CA_FILE, CA_KEY_FILE, f"{SITE_FILE}.tmp"}):
            raise PreconditionFailed(f"{directory} holds something else: {others[0]}", hint="name a new directory")
        return Site(FORMAT, [])
    try:
        site = msgspec.json.decode(path.read_bytes(), type=Site)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise UsageError(f"{path} is not the description of a site: {error}") from None
    if [node.machine.number for node in site.nodes] != list(range(1, len(site.nodes) + 1)):
        raise UsageError(f"{path} does not number its machines from 1", hint="use --replace, and do not edit the file")
    if site.format != FORMAT:
        raise UsageError(f"{path}: format {site.format} is not {FORMAT}", hint="use the matching nokv")
    return site


def _add(site: Site, machines: Sequence[Machine], replaced: str | None) -> None:
    """Add the new machines to `site`, update the known ones, and decide which have a meta-root."""
    named: list[Node] = []
    for machine in machines:
        if replaced in _hosts(machine):
            continue
        node = next((node for node in site.active if set(_hosts(node.machine)) & set(_hosts(machine))), None)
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
    missing = (META_ROOTS if len(site.active) >= META_ROOTS else 1) - sum(node.has_meta_root for node in site.active)
    for node in [node for node in site.active if not node.has_meta_root][:missing]:
        node.has_meta_root = True


def _replace(site: Site, host: str, named: list[Node]) -> None:
    old = site.find(host)
    if old.replaced_by:
        return
    if not named or named[-1].has_meta_root:
        hint = "name it with the last --host. A machine that has only lost its disk just needs its folder again"
        raise UsageError(f"--replace {host} needs a new machine to take its place", hint=hint)
    old.replaced_by, named[-1].has_meta_root = named[-1].machine.number, old.has_meta_root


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
    first, *others = (join_address(node.machine.host, COORDINATOR_PORT) for node in nodes)
    return Topology(
        meta_root=MetaRootSection([RootPeer(n.machine.number, n.root_address) for n in nodes if n.has_meta_root]),
        coordinator=CoordinatorSection(first, standbys=others),
        stores=[StoreSection(node.machine.number, join_address(node.machine.host, STORE_PORT)) for node in nodes],
    )


def _describe(folder: Path, outside: Outside, machine: Machine | None) -> None:
    """Write cluster.json and the unit. A folder that is run in this place keeps its processes and their options."""
    found = LocalCluster.load(folder) if (folder / "cluster.json").exists() else LocalCluster(folder, [])
    if (found.outside, found.machine) != (outside, machine):
        with found.locked(wait=True) if found.records else nullcontext():
            found.outside, found.machine = outside, machine
            found.save()
    refresh_unit(found)


def _write(path: Path, value: msgspec.Struct) -> None:
    data = msgspec.json.format(msgspec.json.encode(value), indent=2) + b"\n"
    if not path.exists() or path.read_bytes() != data:
        replace_file(str(path), data, OsFiles())

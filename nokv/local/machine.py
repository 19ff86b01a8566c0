"""Plans one machine's part of a cluster, from its topology file and the options of `nokv cluster up`.

The plan is made again at every start, so an edited file, a new option and a moved folder all take effect. An option
that is left out keeps its last value.
"""

import errno
import os
import shlex
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

from nokv.api.hints import Hint, Needs
from nokv.env.paths import exists, local_path
from nokv.errors import PreconditionFailed, UsageError
from nokv.local.cluster import LocalCluster, Machine, Outside, ProcessRecord, ProcessSpec, free_ports
from nokv.local.leftovers import undo_mistaken_start
from nokv.local.plan import REPLICAS, is_same_workdir, with_flag, with_server_options
from nokv.local.topology import load_topology, process_specs
from nokv.rpc.folder import Standing, read_members
from nokv.rpc.tls import load_tls, split_address
from nokv.server.addresses import check_listen, is_loopback_host, is_wildcard, loopback_behind, loopback_warning

ROOT_PORT = 2380
"""The port of a meta-root in a site."""
METRICS_PORTS = {"meta-root": 9380, "coordinator": 9379, "store": 9160}
CONTACT_S = 1.0
"""Timeout for each connection that `isolation_warning` tries."""
CONTACTS_MAX = 6
"""Maximum number of coordinators that it tries."""


def machine_of(cluster: LocalCluster) -> Machine | None:
    """Return the machine whose topology file places the processes of this folder, or None if no file does."""
    if cluster.machine is not None:
        return cluster.machine if cluster.machine.topology else None
    # Release 0.7.0 recorded the file only among the options.
    topology = _value_of("--config", cluster.options.get("store", []))
    if cluster.outside is None or topology is None or not cluster.records:
        return None
    return Machine(_host_in(cluster.records[0].address), topology=topology)


def plan_machine(directory: str, given: Mapping[str, Any], say: Callable[[str], None]) -> LocalCluster:
    """Describe this machine's processes, and stop those that run in another way. `given` has the user's options."""
    path = Path(local_path(directory)).absolute()
    if exists(path / "cluster.json"):
        cluster = LocalCluster.load(path)
        with cluster.locked():
            if cluster.machine is not None and cluster.machine.number:
                undo_mistaken_start(cluster, cluster.machine.number, say)
            if stopped := cluster.redescribe(_plan(cluster, given, say)):
                say(f"stopped for the new settings: {', '.join(stopped)}")
    else:
        cluster = LocalCluster(path, [])
        records = _plan(cluster, given, say)
        LocalCluster.prepare_directory(path)
        cluster.redescribe(records)
    return cluster


def _plan(cluster: LocalCluster, given: Mapping[str, Any], say: Callable[[str], None]) -> list[ProcessRecord]:
    """Put the user's options into `cluster` without saving it, and return the records that follow from them."""
    # 1. Find this machine's processes in the topology file.
    machine = machine_of(cluster) or Machine("")
    if "topology" in given:
        machine = replace(machine, topology=os.path.abspath(local_path(given["topology"])))
    machine = replace(machine, host=given.get("host", machine.host))
    cluster.machine = machine
    topology = str(cluster.directory / machine.topology)
    everywhere = process_specs(load_topology(topology))
    hosts = list(dict.fromkeys(_host_in(spec.address) for spec in everywhere))
    if machine.host not in hosts:
        raise UsageError(f"{topology} has no process on {machine.host}", hint=f"one of: {', '.join(hosts)}")
    specs = [spec for spec in everywhere if _host_in(spec.address) == machine.host]
    _check_same_machine(cluster, machine, specs)
    # A recovery may have given the machine a meta-root that the file does not list.
    root = meta_root_spec(cluster)
    rebuilt = root if root is not None and root not in specs and _has_files(Path(root.workdir)) else None

    # 2. Decide on TLS, and on the address to listen on.
    tls_dir = cluster.outside.tls_dir if cluster.outside is not None else ""
    insecure = "--insecure-listen" in cluster.options.get("store", [])
    if "tls_dir" in given or "insecure_listen" in given:  # One replaces the other.
        if tls_dir and "tls_dir" not in given:
            again = shlex.join(["--tls-dir", str(cluster.client_tls_dir)])
            say(f"warning  --insecure-listen turns TLS off on this machine, until it is started with {again}")
        tls_dir = os.path.abspath(local_path(given["tls_dir"])) if "tls_dir" in given else ""
        insecure = "insecure_listen" in given
    cluster.outside = Outside([spec.address for spec in everywhere if spec.role == "coordinator"], tls_dir)
    tls = load_tls(cluster.client_tls_dir)
    if tls is not None and (expiry := tls.expiry_warning(time.time())):
        say(f"warning  {expiry}")
    has_tls = tls is not None
    listen = listen_host(machine, hosts, has_tls=has_tls, say=say)
    check_listen(join_address(listen, _port_in(specs[0].address)), has_tls or insecure)

    # 3. Make the command lines.
    options = with_server_options(cluster.options, given)
    cluster.options = {
        role: with_flag(with_flag(options.get(role, []), "--config", topology), "--insecure-listen", insecure)
        for role in METRICS_PORTS
    }
    stores = sum(spec.role == "store" for spec in everywhere)
    records = [_record(cluster, machine, spec, listen, stores) for spec in specs]
    if rebuilt is not None:
        records.insert(0, _record(cluster, machine, rebuilt, listen, stores))
        records[0].arguments += ["--peer", f"{rebuilt.id}={rebuilt.address}"]
    return records


def planned_meta_roots(cluster: LocalCluster) -> dict[int, str]:
    """Return the addresses of the meta-roots in the topology file of a machine's folder, by their ids."""
    return {spec.id: spec.address for spec in _root_specs(cluster)}


def meta_root_spec(cluster: LocalCluster) -> ProcessSpec | None:
    """Return the meta-root of a machine. If the file lists none for a machine of a site, return the one it can get."""
    machine = cluster.machine
    assert machine is not None
    listed = next((spec for spec in _root_specs(cluster) if _host_in(spec.address) == machine.host), None)
    if listed is not None or not machine.number:
        return listed
    workdir = str(cluster.directory / f"meta-root-{machine.number}")
    return ProcessSpec("meta-root", machine.number, join_address(machine.host, ROOT_PORT), workdir)


def _root_specs(cluster: LocalCluster) -> list[ProcessSpec]:
    assert cluster.machine is not None
    specs = process_specs(load_topology(str(cluster.directory / cluster.machine.topology)))
    return [spec for spec in specs if spec.role == "meta-root"]


def listen_host(machine: Machine, hosts: Sequence[str], *, has_tls: bool, say: Callable[[str], None]) -> str:
    """Return the host on which a machine listens, in a cluster on `hosts`.

    Debian maps a machine's own name to 127.0.1.1, where no other machine reaches it. It then listens on all interfaces,
    but only with TLS, because one of them may lead to a network that is not trusted.
    """
    listen = machine.listen or machine.host
    if not (loopback := loopback_behind(listen)):
        return listen
    if has_tls and not all(is_loopback_host(host) or loopback_behind(host) for host in hosts):
        say(f"{listen} is the loopback address {loopback} here, so the servers listen on all interfaces")
        return "0.0.0.0" if all(map(_has_only_ipv4, hosts)) else "::"
    say(f"warning  {loopback_warning(listen)}")
    return listen


def _has_only_ipv4(host: str) -> bool:
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:  # The name service may come up later, and "::" serves both kinds.
        return False
    addresses = [socket_address[0] for *_, socket_address in found]
    return all(":" not in str(address) for address in addresses)


def isolation_warning(cluster: LocalCluster) -> str:
    """Return a warning if a machine that does not found its cluster finds no other coordinator, and otherwise ""."""
    from nokv.local.readiness import connect_error

    known = read_members(cluster.directory)
    if cluster.machine is None or (known.standing is Standing.FOUNDS and not known.cluster_id):
        return ""
    others = [address for address in cluster.coordinator_addresses if _host_in(address) != cluster.machine.host]
    if not others or not all(connect_error(address, CONTACT_S) for address in others[:CONTACTS_MAX]):
        return ""
    warning = (
        f"none of the other machines that this folder knows answers: {', '.join(others)}. This one waits for its "
        "cluster. If they have been replaced and it does not join, copy the folder from the site again"
    )
    if known.cluster_id:
        return warning
    # A mistyped address may have been replaced before the first start, and then there is no cluster to wait for.
    condition = "only if the cluster has never run; then start this machine again"
    reset = Hint("cluster reset --db {}", cluster.directory, needs=Needs.NOTHING, condition=condition)
    return f"{warning}. To let it found the cluster: {reset}"


def join_address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _host_in(address: str) -> str:
    host, _port = split_address(address)
    return host


def _port_in(address: str) -> int:
    _host, port = split_address(address)
    return port


def _value_of(option: str, words: list[str]) -> str | None:
    """Return the word after the last `option` in a command line, or None."""
    return dict(pairwise(words)).get(option)


def check_own_address(cluster: LocalCluster) -> None:
    """Raise PreconditionFailed if the processes are to listen on an address of another machine.

    Starting them would not show that, because the servers of that machine answer the readiness probe.
    """
    for record in cluster.records[:1]:  # All processes of a machine listen on the same host.
        host = _host_in(_value_of("--addr", record.arguments) or record.address)
        try:
            socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET).close()
        except OSError as error:  # The server itself reports any other reason.
            if error.errno == errno.EADDRNOTAVAIL and host != "::":
                raise PreconditionFailed(
                    f"{cluster.directory} is the folder of {host}, which is not an address of this machine",
                    hint="use this machine's own folder or --host. Behind NAT, give `nokv cluster init` both "
                    f"addresses: --host OWN_ADDRESS,advertise={host}",
                ) from None


def check_owner(cluster: LocalCluster) -> None:
    """Refuse to run as root in the folder of another user."""
    owner = cluster.directory.stat().st_uid
    if os.geteuid() == 0 and owner != 0:
        raise PreconditionFailed(
            f"{cluster.directory} belongs to another user, who could not use the files that root would write",
            hint=f"run this command with: sudo -u '#{owner}'",
        )


def _check_same_machine(cluster: LocalCluster, machine: Machine, specs: list[ProcessSpec]) -> None:
    """Raise UsageError if the folder's number or data belong to another machine than the one that `specs` describe."""
    names = {f"{spec.role}-{spec.id}" for spec in specs if spec.role != "coordinator"}
    if machine.number and names and not any(name.endswith(f"-{machine.number}") for name in names):
        raise UsageError(
            f"{cluster.directory} is the folder of machine {machine.number}, and {machine.host} is another machine",
            hint="leave out --host, and copy each folder to its own machine",
        )
    with_data = {
        record.name
        for record in cluster.records
        if record.role != "coordinator"
        and any(map(_has_files, (Path(record.workdir), cluster.directory / record.name)))
    }
    if with_data and with_data.isdisjoint(names):
        owners = " and ".join(sorted(with_data))
        raise UsageError(
            f"{cluster.directory} has the data of {owners}, and the topology gives this host neither",
            hint="check --host and --config, or name a new directory with --db",
        )


def _record(cluster: LocalCluster, machine: Machine, spec: ProcessSpec, listen: str, stores: int) -> ProcessRecord:
    """Return the record of one process of this machine. `stores` is the number of stores in the whole cluster."""
    # The position of a coordinator in the file changes when a machine is replaced, and its name must stay unique.
    number = machine.number if machine.number and spec.role == "coordinator" else spec.id
    name = f"{spec.role}-{number}"
    before = next((record for record in cluster.records if record.name == name), None)
    if machine.number:
        metrics = join_address(listen if is_loopback_host(listen) else "127.0.0.1", METRICS_PORTS[spec.role])
    else:  # A file of the user's may put several stores on one host.
        metrics = before.metrics_address if before else f"127.0.0.1:{free_ports(1)[0]}"
    log = str(cluster.directory / Path(before.log).name) if before else cluster.new_log(name)
    bound = join_address(listen, _port_in(spec.address))
    address = spec.address if is_wildcard(bound) else bound  # The commands on this machine call it there.
    workdir = _workdir(spec.workdir, cluster.directory / name, before)
    record = ProcessRecord(name, spec.role, number, address, metrics, workdir, log)
    words = cluster.arguments(record)
    if listen != machine.host:
        words = [*with_flag(words, "--addr", bound), "--advertise-addr", spec.address]
    if spec.role == "coordinator" and "--replicas" not in words:
        words += ["--replicas", str(min(REPLICAS, stores))]
    if spec.role == "store" and machine.zone:
        words += ["--label", f"zone={machine.zone}"]
    record.arguments = words
    return record


def _workdir(listed: str, default: Path, before: ProcessRecord | None) -> str:
    """Return the data directory of a process. Refuse a new one while the data is still in the previous one."""
    wanted = Path(local_path(listed)) if listed else default
    if before is None:
        return str(wanted.absolute())
    if is_same_workdir(wanted, before.workdir):
        return before.workdir
    if _has_files(Path(before.workdir)) and not _has_files(wanted):
        raise PreconditionFailed(
            f"{before.name} is to use {wanted}, and its data is in {before.workdir}",
            hint=f"stop it, and move the data: {shlex.join(['mv', '-T', before.workdir, str(wanted)])}",
        )
    return str(wanted.absolute())


def _has_files(path: Path) -> bool:
    return path.is_dir() and any(path.iterdir())

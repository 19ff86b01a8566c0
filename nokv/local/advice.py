"""Turns the status's advice about single servers into the commands for machines that `nokv cluster up` runs. Pure.

In a *site*, which `nokv cluster init` has prepared, machine N has the folder node-N, and N is the id of its servers.
"""

import math
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, NamedTuple

from nokv.admin.maintenance import health
from nokv.admin.maintenance.conversion import is_conversion
from nokv.api.hints import Hint, Needs
from nokv.cluster.coordinator.placement import host_of

if TYPE_CHECKING:
    from nokv.admin.maintenance.reports import Health, Overview, RootRow, StoreRow

    type Servers = Health | Overview

SOURCE_STORE_MIN = 100
"""The stores of moved directories have this id or higher ones, and are no machines of the site."""
NAMED_MAX = 3
"""Maximum number of further machines that a note names."""

START_MACHINE = Hint(
    "cluster up --db FOLDER",
    needs=Needs.NOTHING,
    note="on the machine that does not answer; if it runs, read the logs there",
)
RECOVER_MACHINE = Hint(
    "cluster recover --db FOLDER",
    needs=Needs.NOTHING,
    condition="if the missing machines never come back",
    note="on a machine that is left",
    loses_data=True,
)
FIND_MACHINES = Hint(
    "cluster recover --db FOLDER",
    needs=Needs.NOTHING,
    condition=health.FIND_STORES.condition,
    note=RECOVER_MACHINE.note,
    loses_data=True,
)
RECREATE_ON_MACHINE = Hint(
    "cluster recover --db FOLDER --recreate-empty",
    needs=Needs.NOTHING,
    condition=health.RECREATE_REGIONS.condition,
    note=health.RECREATE_REGIONS.note,
    loses_data=True,
)
RESTORE_SITE = Hint(
    "cluster restore REPOSITORY --db source",
    needs=Needs.NOTHING,
    condition=health.RESTORE.condition,
    note="restores a backup; first run `cluster reset` for the site and on each machine",
)
REPLACE_MACHINE = Hint("cluster replace SITE HOST --with NEW_HOST", needs=Needs.NOTHING, condition=health.IF_LOST)
RETIRE_COORDINATOR = Hint(
    "cluster down --db FOLDER",
    needs=Needs.NOTHING,
    condition=health.IF_RETIRED,
    note="on one machine at a time; take that coordinator out of the topology there, and run `cluster up` again",
)

_IN_A_SITE = {
    health.NEW_STORE.words: Hint("cluster add SITE --host NEW_HOST", needs=Needs.NOTHING, note="add a machine"),
    health.NEW_META_ROOT.words: Hint(
        "cluster add SITE --host HOST", needs=Needs.NOTHING, note="for a machine whose meta-root is missing"
    ),
    health.FIND_STORES.words: FIND_MACHINES,
    health.RECOVER_ROOT.words: RECOVER_MACHINE,
    health.REBUILD_ROOT.words: RECOVER_MACHINE,
    health.RECOVER_REGIONS.words: RECOVER_MACHINE,
    health.RECREATE_REGIONS.words: RECREATE_ON_MACHINE,
    health.RESTORE.words: RESTORE_SITE,
}
_ONLY_SHOW = {("regions",), ("lease",), ("root", "status"), ("root", "log")}


@dataclass(frozen=True, slots=True)
class SiteNames:
    """The names that a folder of a site knows, beyond those in the status."""

    site: str = ""
    """The path of the site, or "" if the folder has been copied out of it."""
    hosts: Mapping[int, str] = field(default_factory=dict)
    """The host of each machine, by its number."""
    paths: Mapping[int, str] = field(default_factory=dict)
    """The path of the folder itself by its machine's number, if it is in use on this machine."""

    def is_machine(self, number: int) -> bool:
        return number < SOURCE_STORE_MIN or number in self.hosts

    def folder(self, host: str) -> str:
        """Return the folder of the machine with this host, or a placeholder if its number is unknown."""
        number = self.number_of(host)
        return self.paths.get(number, f"node-{number}") if number else "FOLDER"

    def in_order(self, hosts: Iterable[str]) -> list[str]:
        """Sort hosts by the numbers of their machines. Those without a known number come last."""
        return sorted(set(hosts), key=lambda host: (self.number_of(host) or math.inf, host))

    def number_of(self, host: str) -> int:
        """Return the number of the latest machine with this host, or 0."""
        return max((number for number, known in self.hosts.items() if known == host), default=0)


def for_machines(hints: Iterable[Hint]) -> list[Hint]:
    """Return the advice for machines that a topology file describes."""
    advice = []
    for hint in hints:
        if hint.note == health.START_IT:
            advice.append(START_MACHINE)
        else:
            advice.append(RETIRE_COORDINATOR if hint.condition == health.IF_RETIRED else hint)
    return advice


def for_site(hints: Iterable[Hint], status: Servers, names: SiteNames, coordinators: Iterable[str]) -> list[Hint]:
    """Return the advice for a site with this status. `coordinators` has the addresses of those that answer."""
    servers: list[RootRow | StoreRow] = [*status["meta_roots"], *status["stores"]]
    machines = [server for server in servers if names.is_machine(server["id"])]
    names = replace(names, hosts={**names.hosts, **{one["id"]: host_of(one["address"]) for one in machines}})
    # Without the rooted log, only its coordinator shows that a machine without a meta-root runs.
    running = {host_of(one["address"]) for one in machines if one["state"] == "up"} | set(map(host_of, coordinators))

    # One command starts all machines that are down, so that the advice for their loss stays near the top.
    hints = list(hints)
    silent = [_server_of(hint, names) for hint in hints if hint.note == health.START_IT]
    down = names.in_order({server.host for server in silent if server.host} - running)
    # A machine can be replaced only while the meta-roots have a leader.
    can_change = not status["meta_roots"] or any(root["leads"] for root in status["meta_roots"])
    survivors = _survivors(status, running, names)

    advice: list[Hint] = []
    for hint in hints:
        if hint.note == health.START_IT:
            server = _server_of(hint, names)
            runs_partly = server.number and server.host in running
            advice.append(_start_server(server, names) if runs_partly else _start_machines(down, names))
        elif hint.words == health.FIRST_STORE.words:
            advice.append(_start_machines(down or names.in_order(names.hosts.values()), names))
        elif hint.condition == health.IF_LOST and not is_conversion(hint):
            host = names.hosts.get(int(hint.words[-1]))
            advice += [_replace_machine(host, names) if host else hint] if can_change else []
        elif hint.condition == health.IF_RETIRED:
            # In a site, a coordinator leaves only with its machine. The rooted log may have no record of that machine.
            unknown = set(down) - {host_of(server["address"]) for server in servers}
            advice += [_replace_machine(host, names) for host in sorted(unknown) if can_change]
        else:
            advice.append(_with_names(_IN_A_SITE.get(hint.words, hint), names, survivors))
    return _actions_first(advice)


def recover_on(hosts: Sequence[str], names: SiteNames, hint: Hint = RECOVER_MACHINE) -> Hint:
    """Return a `cluster recover` for the first of these machines. Its note names the others."""
    if not hosts:
        return hint
    note = _places(hosts, names, "then") + ("" if hint.note == RECOVER_MACHINE.note else f"; {hint.note}")
    return hint.filled({"FOLDER": names.folder(hosts[0])}, note=note)


class _Server(NamedTuple):
    """A server that does not answer. `number` is that of its machine, or 0 if that is unknown."""

    role: str
    number: int
    host: str


def _server_of(start: Hint, names: SiteNames) -> _Server:
    """Return the server that a hint starts. It names a coordinator by its address, and any other server by its id."""
    command, _option, name = start.words[:3]
    if command == "coordinator":
        return _Server(command, names.number_of(host_of(name)), host_of(name))
    return _Server("store" if command == "serve" else command, int(name), names.hosts.get(int(name), ""))


def _start_server(server: _Server, names: SiteNames) -> Hint:
    note = f"on {server.host}; if it does not stay up, read its log there"
    name = f"{server.role}-{server.number}"
    return Hint("cluster start {} --db {}", name, names.folder(server.host), needs=Needs.NOTHING, note=note)


def _start_machines(hosts: Sequence[str], names: SiteNames) -> Hint:
    if not hosts:
        return START_MACHINE
    note = f"{_places(hosts, names, 'and')}; if it runs, read the logs there"
    return START_MACHINE.filled({"FOLDER": names.folder(hosts[0])}, note=note)


def _places(hosts: Sequence[str], names: SiteNames, conjunction: str) -> str:
    """Return the note of a command for the first of these machines, which is to be repeated on the others."""
    first, *others = hosts
    places = [f"{names.folder(host)} on {host}" for host in others[:NAMED_MAX]]
    places += [f"{len(others) - NAMED_MAX:,} more"] if len(others) > NAMED_MAX else []
    return f"on {first}, {conjunction} with {' and '.join(places)}" if places else f"on {first}"


def _replace_machine(host: str, names: SiteNames) -> Hint:
    return _with_names(REPLACE_MACHINE.filled({"HOST": host}, note=REPLACE_MACHINE.note), names, survivors=())


def _survivors(status: Servers, running: Set[str], names: SiteNames) -> list[str]:
    """Return the hosts of the running machines that a recovery needs, in the order in which it takes them.

    These are the ones with the log of meta-roots that have no leader, and those with replicas of regions that have no
    majority. If there are none, or the stores are not known, any machine may be needed.
    """
    roots = status["meta_roots"]
    voting = [] if any(root["leads"] for root in roots) else [root["id"] for root in roots if root["votes"]]
    lost = (region for region in status["regions"] if not region["majority"])
    holding = sorted({peer["store_id"] for region in lost for peer in region["peers"] if peer["there"]})
    needed = [host for number in (*voting, *holding) if (host := names.hosts.get(number, "")) in running]
    if not needed or not status["stores"]:
        needed += names.in_order(running)
    return list(dict.fromkeys(needed))


def _with_names(hint: Hint, names: SiteNames, survivors: Sequence[str]) -> Hint:
    """Fill in the folder of a recovery, or the site's own folder if that is known."""
    if hint.words[:2] == RECOVER_MACHINE.words[:2]:
        return recover_on(survivors, names, hint)
    if "SITE" not in hint.words:
        return hint
    if names.site:
        return hint.filled({"SITE": names.site}, note=hint.note)
    notes = [hint.note, "SITE is the folder that `cluster init` has filled"]
    return hint.filled({}, note="; ".join(filter(None, notes)))


def _actions_first(hints: list[Hint]) -> list[Hint]:
    """Move the commands that only show details behind those that change something."""
    return sorted(hints, key=lambda hint: hint.words in _ONLY_SHOW or hint.words[0] == "execution")

"""Turns the status's advice about single servers into the commands for machines that `nokv cluster up` runs. Pure.

In a *site*, which `nokv cluster init` has prepared, machine N has the folder node-N, and N is the id of its servers.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from nokv.admin.maintenance import health
from nokv.admin.maintenance.conversion import is_conversion
from nokv.api.hints import Hint, Needs
from nokv.cluster.coordinator.placement import host_of

if TYPE_CHECKING:
    from nokv.admin.maintenance.reports import RootRow, StoreRow

__all__ = ["RECOVER_MACHINE", "RESTORE_SITE", "for_machines", "for_site"]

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
    health.FIRST_STORE.words: START_MACHINE,
    health.FIND_STORES.words: FIND_MACHINES,
    health.RECOVER_ROOT.words: RECOVER_MACHINE,
    health.REBUILD_ROOT.words: RECOVER_MACHINE,
    health.RECOVER_REGIONS.words: RECOVER_MACHINE,
    health.RECREATE_REGIONS.words: RECREATE_ON_MACHINE,
    health.RESTORE.words: RESTORE_SITE,
}


def for_machines(hints: Iterable[Hint]) -> list[Hint]:
    """Return the advice for machines that a topology file describes."""
    advice = []
    for hint in hints:
        if hint.note == health.START_IT:
            advice.append(START_MACHINE)
        else:
            advice.append(RETIRE_COORDINATOR if hint.condition == health.IF_RETIRED else hint)
    return advice


def for_site(hints: Iterable[Hint], roots: Sequence[RootRow], stores: Sequence[StoreRow]) -> list[Hint]:
    """Return the advice for a site, whose meta-roots and stores have these rows in the status."""
    servers: list[RootRow | StoreRow] = [*roots, *stores]
    running = {host_of(server["address"]): server["id"] for server in servers if server["state"] == "up"}
    advice = []
    for hint in hints:
        if hint.note == health.START_IT:
            advice.append(_start(hint, running))
        elif hint.condition == health.IF_LOST and not is_conversion(hint):
            advice.append(REPLACE_MACHINE)
        elif hint.condition != health.IF_RETIRED:  # In a site, a coordinator leaves only with its machine.
            advice.append(_IN_A_SITE.get(hint.words, hint))
    return advice


def _start(hint: Hint, running: dict[str, int]) -> Hint:
    """Return the command that starts a silent server. `running` maps the hosts with a live one to their numbers."""
    command, _option, name = hint.words[:3]  # The name is a coordinator's address, or another server's id.
    for host, number in running.items():
        if name == str(number) or (command == "coordinator" and host_of(name) == host):
            role = "store" if command == "serve" else command
            note = f"on {host}; if it does not stay up, read its log there"
            return Hint("cluster start {}-{} --db node-{}", role, number, number, needs=Needs.NOTHING, note=note)
    return START_MACHINE

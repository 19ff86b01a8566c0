"""Bugs in the procedures and in the status, which the simulator of a site must find."""

from typing import Any

from nokv.admin.maintenance import health
from nokv.admin.maintenance.recovery import Recovery
from nokv.cluster.metaroot import recovery
from nokv.cluster.metaroot.events import RootLeft
from nokv.local import changes
from nokv.local.promote import run
from tests.sim.control.mutants import Patch


def _switched_off_early(_empty_store: Any) -> Any:
    """Report that a machine has left as soon as its departure is recorded, before its replicas have been copied."""

    async def only_begin(admin: Any, _site: Any, node: Any) -> None:
        await changes.publish_departure(admin, await admin.state(), node.machine.number)

    return only_begin


async def _returns(*_: Any) -> None:
    pass


def _lost_roots_removed(members: Any) -> Any:
    """Let a recovery remove the other meta-roots, instead of inviting them."""

    def remove(*arguments: Any) -> list[Any]:
        own, *invitations = members(*arguments)
        return [own, *invitations, *(RootLeft(event.root.node_id) for event in invitations)]

    return remove


def _directory_forgotten(_missing: Any) -> Any:
    """Let a recovery take its store's data for missing, and so recreate the regions empty."""
    return lambda _recovery, region: [(region.start_key, region.end_key)]


SITE_MUTANTS: dict[str, tuple[Patch, ...]] = {
    "retired_before_the_copy": (
        (changes, "_empty_store", _switched_off_early),
        (changes, "_retire_store", lambda _: _returns),
    ),
    "healthy_with_one_meta_root": (
        (recovery, "_members", _lost_roots_removed),
        (health, "_judge_root_count", lambda _: lambda _facts: ()),
    ),
    # The promotion copies nothing, and stops the directory's store without waiting until that is drained.
    "source_retired_before_the_copy": (
        (run.MigrationRun, "expand", lambda _: _returns),
        (run, "repair", lambda _: _returns),
        (run.MigrationRun, "_await_handover", lambda _: _returns),
    ),
    "own_copy_overlooked": ((Recovery, "missing", _directory_forgotten),),
}

"""Lists, adds, replaces and removes the members of the meta-root, of which there are 1, 3 or 5."""

import itertools
from collections.abc import Awaitable, Callable, Sequence
from typing import cast

from nokv.admin.core.admin import FAILOVER_S, Admin, NotYet
from nokv.admin.maintenance.messages import message_values
from nokv.admin.maintenance.reports import RootMember, RootMembers
from nokv.cluster.control import NEWEST_FORMAT
from nokv.cluster.metaroot.client import CHANGE_S, RootCalls
from nokv.errors import Busy, Indeterminate, NotLeader, Unavailable
from nokv.pb import root_pb2

WAIT_S = 20.0


async def change_member(
    admin: Admin, addresses: list[str], action: str, node_id: int, address: str = "", *, dry_run: bool = False
) -> str:
    """Perform `action` ("add", "replace" or "remove") at the leader, and return its description of the result."""
    return await _at_leader(
        admin, addresses, lambda root: root.change_member(action, node_id, address, dry_run=dry_run, timeout_s=CHANGE_S)
    )


async def convert(admin: Admin, addresses: list[str], without: Sequence[int]) -> None:
    """Record the newest format. The meta-roots with the node ids in `without` need not answer.

    The leader checks only the other meta-roots, so the caller must have checked the coordinators and stores.
    """
    await _at_leader(admin, addresses, lambda root: root.enable_format(NEWEST_FORMAT, without, timeout_s=CHANGE_S))


async def members_now(admin: Admin, addresses: list[str], *, expected: tuple[int, str] | None = None) -> RootMembers:
    """Return the members as their leader sees them.

    `expected` is the (node id, address or "") of a member that was just added. The result's "next" is then the command
    that starts it.
    """
    status = await _at_leader(admin, addresses, _leader_status)
    return {
        "cluster_id": status.cluster_id,
        "leader_id": status.leader_id,
        "members": [cast(RootMember, message_values(member)) for member in status.members],
        "next": _start_command(status, *expected) if expected is not None else "",
    }


async def _leader_status(root: RootCalls) -> root_pb2.RootStatusResponse:
    status = await root.status()
    if status.leader_id != status.node_id:
        raise NotLeader(f"meta-root {status.node_id} does not lead", address=status.leader_address)
    return status


def _start_command(status: root_pb2.RootStatusResponse, node_id: int, address: str) -> str:
    """Return the command that starts a new member. Without `address`, the address in the rooted log is used."""
    known = {member.node_id: member.address for member in status.members if member.node_id != node_id}
    address = address or next((root.address for root in status.roots if root.node_id == node_id), "HOST:PORT")
    known[node_id] = address
    peers = " ".join(f"--peer {number}={known[number]}" for number in sorted(known))
    return f"nokv meta-root --join --node-id {node_id} --addr {address} --workdir EMPTY_DIR {peers}"


async def _at_leader[T](admin: Admin, addresses: list[str], ask: Callable[[RootCalls], Awaitable[T]]) -> T:
    """Run `ask` against the leader, waiting out a leader transfer, an election or a change in progress."""
    in_turn = itertools.cycle(addresses)
    address = next(in_turn)

    async def attempt() -> T:
        nonlocal address
        try:
            return await ask(admin.root(address, FAILOVER_S))
        except Indeterminate:
            raise  # A change whose outcome is unknown must not be sent again.
        except (NotLeader, Busy, Unavailable) as error:
            # Follow the leader that the member has named, or else try the next address.
            named = error.address if isinstance(error, NotLeader) else ""
            address = named if named and named != address else next(in_turn)
            raise NotYet(str(error)) from error

    return await admin.until(attempt, wait_s=WAIT_S, retry=(), reraise=True)

"""Determines the id of a member that was started with etcd's flags, which identify members only by name and URL."""

import asyncio
import logging
from collections.abc import Awaitable, Callable

from nokv.engine.directory.mode import read_mode
from nokv.env.ports import Files
from nokv.errors import MemberRefused, UsageError
from nokv.gateways.etcd.config import EtcdConfig, Urls
from nokv.gateways.etcd.member.directory import ROLE
from nokv.gateways.etcd.member.peers import Introduction, MemberStatus

log = logging.getLogger("nokv.etcd")

RETRY_S = 0.5
ATTEMPTS = 60
"""A new member asks this often, RETRY_S apart, until a running member knows its address."""

Ask = Callable[[str, Introduction], Awaitable[MemberStatus | None]]
"""Asks the member at a peer address for its status. The result is None if there is no answer."""


async def identify(config: EtcdConfig, urls: Urls, files: Files, ask: Ask) -> None:
    """Set `config.node_id`, `peers` and `joins`.

    A directory that has been used stores its id. Otherwise a running cluster is asked for the id of this peer address.
    The members of a new cluster are numbered in the order of their names, so all arrive at the same ids.
    """
    # 1. Read the stored id. Only a member without one depends on a correct --initial-cluster.
    record = read_mode(config.workdir, files) if files.exists(config.workdir) else None
    stored = record.store_id if record is not None and record.role == ROLE else 0  # 0 means none
    others = [address for address in urls.initial.values() if address != urls.peer_address]
    if not stored and config.name not in urls.initial:
        raise UsageError(f"--initial-cluster does not name this member, {config.name!r}", hint="check --name")
    if not stored and len(others) != len(urls.initial) - 1:
        raise UsageError("two members of --initial-cluster have the same address")

    # 2. Ask the others for the addresses of all members. A new member of an existing cluster waits until it is listed.
    known: dict[int, str] = {}
    for attempt in range(ATTEMPTS):
        anonymous = Introduction(node_id=0, address=urls.peer_address, directory="")
        answers = await asyncio.gather(*(ask(address, anonymous) for address in others))
        for answer in answers:
            # A founder ignores the members of a cluster with another token. `roots` lists an answer's members.
            if answer is not None and (urls.existing or answer.token in ("", config.token)):
                known |= {entry.node_id: entry.address for entry in answer.report.roots.values() if entry.address}
        # Only a member that has no id, and joins a cluster that does not list it yet, has to ask again.
        if stored or not urls.existing or urls.peer_address in known.values():
            break
        if not attempt:
            log.warning("waiting for a member of --initial-cluster that knows the peer address %s", urls.peer_address)
        await asyncio.sleep(RETRY_S)
    else:
        hint = "etcdctl member add NAME --peer-urls=URL, and check --initial-cluster"
        raise MemberRefused(f"no running member knows the peer address {urls.peer_address}", hint=hint)

    # 3. Look this member up in the running cluster, or else among the founders. A stored id takes precedence.
    founders = {number: urls.initial[name] for number, name in enumerate(sorted(urls.initial), start=1)}
    peers = known if urls.existing or urls.peer_address in known.values() else founders
    listed = next((node_id for node_id, address in peers.items() if address == urls.peer_address), 0)
    config.node_id = stored or listed
    # If the list contradicts the stored id, it is dropped, and the directory supplies the other members.
    config.peers = peers if listed == config.node_id else {config.node_id: urls.peer_address}
    config.joins = urls.existing

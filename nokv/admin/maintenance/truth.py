"""Reads the meta-root's members, state and log for operators, from any member that answers.

The *truth* is the cluster's metadata as the meta-roots keep it: a log of events, and the state to which they lead.
"""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import cast

from nokv.admin.core.admin import FAILOVER_S, Admin
from nokv.admin.maintenance.messages import message_values
from nokv.admin.maintenance.reports import RootEventRow, RootStatus, TruthSource
from nokv.cluster.metaroot.directory import read_stopped
from nokv.cluster.metaroot.events import RootRecord
from nokv.cluster.metaroot.state import RootState
from nokv.cluster.metaroot.wire import record_from_pb, state_from_pb
from nokv.env.files import OsFiles
from nokv.errors import NoKVError, Unavailable
from nokv.pb import root_pb2

PAGE = 500
"""The number of events that one call reads."""


async def members(admin: Admin, addresses: list[str]) -> list[RootStatus]:
    """Return each meta-root's status, such as its leader, term and indexes. Raises an error if none answers."""
    rows: list[RootStatus] = []
    last_error: NoKVError | None = None
    for address in addresses:
        try:
            peer = admin.root(address, FAILOVER_S)
            rows.append(cast(RootStatus, {"address": address, **message_values(await peer.status())}))
        except NoKVError as error:
            last_error = error
            rows.append({"address": address, "error": str(error)})
    if last_error is not None and all("error" in peer for peer in rows):
        raise last_error
    return rows


async def root_state(admin: Admin, addresses: list[str], *, linearizable: bool = True) -> root_pb2.RootState:
    """Return the state as a protobuf message. If `linearizable` is true, it comes from the leader."""

    async def ask(address: str) -> root_pb2.RootState:
        return (await admin.root(address, FAILOVER_S).snapshot_message(linearizable=linearizable)).state

    return await admin.first_answer(addresses, ask)


async def root_events(admin: Admin, addresses: list[str], *, from_revision: int = 0) -> list[RootEventRow]:
    """Return the events of the log from `from_revision` on, or from the oldest retained one if that is 0."""
    rows = []
    next_revision = from_revision
    while True:

        async def ask(address: str, start: int = next_revision) -> root_pb2.RootReadResponse:
            return await admin.root(address, FAILOVER_S).read_message(start, PAGE)

        answer = await admin.first_answer(addresses, ask)
        for event in answer.events:
            rows.append(cast(RootEventRow, message_values(event)))
            next_revision = event.token.revision + 1
        if not answer.events or next_revision > answer.last.revision:
            return rows


async def _records(admin: Admin, addresses: list[str], last: int) -> AsyncIterator[RootRecord]:
    """Yield all retained records up to revision `last`, oldest first. A replica that is behind is skipped."""
    next_revision = 0
    while next_revision <= last:

        async def ask(address: str, start: int = next_revision) -> root_pb2.RootReadResponse:
            answer = await admin.root(address, FAILOVER_S).read_message(start, PAGE)
            if not answer.events and answer.last.revision < last:
                raise Unavailable(f"{address} is behind: at revision {answer.last.revision} of {last}")
            return answer

        answer = await admin.first_answer(addresses, ask)
        for event in answer.events:
            if event.token.revision > last:
                return
            yield record_from_pb(event)
            next_revision = event.token.revision + 1
        if not answer.events:
            return


@dataclass(slots=True)
class Truth:
    """A rooted state and the retained records that lead to it. `about` describes their source."""

    state: RootState
    records: list[RootRecord]
    about: TruthSource


async def read_truth(admin: Admin, addresses: list[str]) -> Truth:
    """Read the state and the records from running meta-roots."""
    state = state_from_pb(await root_state(admin, addresses))
    return Truth(
        state, [record async for record in _records(admin, addresses, state.last.revision)], {"source": "running"}
    )


def read_stopped_truth(workdir: str) -> Truth:
    """Read the state and the records from the directory of a stopped meta-root."""
    stopped = read_stopped(workdir, OsFiles())
    about: TruthSource = {
        "source": "stopped",
        "node_id": stopped.node_id,
        "members": list(stopped.members),
        "undecided": stopped.undecided,
        "damage": [str(error) for error in stopped.damage],
    }
    return Truth(stopped.state, stopped.records, about)

"""Reads the meta-root's members, state and log for operators, from any member that answers.

The *truth* is the cluster's metadata as the meta-roots keep it: a log of events, and the state to which they lead.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import cast

from nokv.admin.maintenance.messages import message_values
from nokv.admin.maintenance.reports import RootEventRow, RootStatus, TruthSource
from nokv.cluster.clients.blocking import RootAdmin, first_answer
from nokv.cluster.metaroot.directory import read_stopped
from nokv.cluster.metaroot.events import RootRecord
from nokv.cluster.metaroot.state import RootState
from nokv.cluster.metaroot.wire import record_from_pb, state_from_pb
from nokv.env.files import OsFiles
from nokv.errors import NoKVError, Unavailable
from nokv.pb import root_pb2
from nokv.rpc.tls import Tls

__all__ = ["Truth", "members", "read_stopped_truth", "read_truth", "root_events", "root_state"]

PAGE = 500
"""The number of events that one call reads."""


def members(addresses: list[str], tls: Tls | None) -> list[RootStatus]:
    """Return each meta-root's status, such as its leader, term and indexes. Raises an error if none answers."""
    rows: list[RootStatus] = []
    last_error: NoKVError | None = None
    for address in addresses:
        try:
            with RootAdmin(address, tls=tls) as peer:
                rows.append(cast(RootStatus, {"address": address, **message_values(peer.status())}))
        except NoKVError as error:
            last_error = error
            rows.append({"address": address, "error": str(error)})
    if last_error is not None and all("error" in peer for peer in rows):
        raise last_error
    return rows


def root_state(addresses: list[str], tls: Tls | None, *, linearizable: bool = True) -> root_pb2.RootState:
    """Return the state as a protobuf message. If `linearizable` is true, it comes from the leader."""

    def ask(address: str) -> root_pb2.RootState:
        with RootAdmin(address, tls=tls) as peer:
            return peer.snapshot(linearizable=linearizable).state

    return first_answer(addresses, ask)


def root_events(addresses: list[str], tls: Tls | None, *, from_revision: int = 0) -> Iterator[RootEventRow]:
    """Yield the events of the log from `from_revision` on, or from the oldest retained one if that is 0."""
    next_revision = from_revision
    while True:

        def ask(address: str, start: int = next_revision) -> root_pb2.RootReadResponse:
            with RootAdmin(address, tls=tls) as peer:
                return peer.read(start, PAGE)

        answer = first_answer(addresses, ask)
        for event in answer.events:
            yield cast(RootEventRow, message_values(event))
            next_revision = event.token.revision + 1
        if not answer.events or next_revision > answer.last.revision:
            return


def _records(addresses: list[str], tls: Tls | None, last: int) -> Iterator[RootRecord]:
    """Yield all retained records up to revision `last`, oldest first. A replica that is behind is skipped."""
    next_revision = 0
    while next_revision <= last:

        def ask(address: str, start: int = next_revision) -> root_pb2.RootReadResponse:
            with RootAdmin(address, tls=tls) as peer:
                answer = peer.read(start, PAGE)
            if not answer.events and answer.last.revision < last:
                raise Unavailable(f"{address} is behind: at revision {answer.last.revision} of {last}")
            return answer

        answer = first_answer(addresses, ask)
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


def read_truth(addresses: list[str], tls: Tls | None) -> Truth:
    """Read the state and the records from running meta-roots."""
    state = state_from_pb(root_state(addresses, tls))
    return Truth(state, list(_records(addresses, tls, state.last.revision)), {"source": "running"})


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

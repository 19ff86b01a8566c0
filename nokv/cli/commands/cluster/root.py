"""`nokv root log | snapshot | status | verify | audit | transitions`: inspect the meta-root."""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from itertools import groupby
from typing import Any, TypeVar, cast

import click

from nokv.cli.main import LazyGroup
from nokv.cli.output import counted, emit, emit_rows, limited, output_option, raw_key_text, table
from nokv.cli.target import coordinators_of, current_tls, db_option, load_cluster, tls_option
from nokv.errors import InvariantError, PreconditionFailed, UsageError
from nokv.maintenance.messages import message_values
from nokv.maintenance.reports import RootEventRow, RootStatus
from nokv.maintenance.truth import Truth, members, read_stopped_truth, read_truth, root_events, root_state

__all__ = ["root", "root_options"]

ROUTINE_KINDS = ("lease-renewed", "allocator-fenced", "holds-announced")

COMMANDS = {
    "log": (".cluster.root:log", "Print the events of the rooted log."),
    "snapshot": (".cluster.root:snapshot", "Print the current cluster metadata."),
    "status": (".cluster.root:status", "Show the leader and each member's Raft state."),
    "member": (".cluster.root_member:member", "Add, replace or remove a meta-root."),
    "recover": (".cluster.root_recover:recover", "Revive a meta-root that has lost its majority."),
    "verify": (".cluster.root:verify", "Check that replaying the log gives the current state."),
    "audit": (".cluster.root:audit", "Check the lease's four guarantees against the log."),
    "transitions": (".cluster.root:transitions", "List region changes and their outcomes."),
}
_F = TypeVar("_F", bound=Callable[..., Any])


@click.group(cls=LazyGroup, lazy=COMMANDS)
def root() -> None:
    """Inspect the meta-root, which keeps the cluster metadata in a replicated log, and change its members."""


def root_options(function: _F, *, stopped: bool = False) -> _F:
    """Add the options that name the meta-root. The command receives `addresses`, those of its running members.

    With `stopped`, the target may be the directory of a stopped member. The command then also receives `workdir`.
    """

    @functools.wraps(function)
    def collect(addr: tuple[str, ...], directory: str | None, coordinator: tuple[str, ...], **given: Any) -> Any:
        if given.get("workdir") is None:
            return function(addresses=_addresses(addr, directory, coordinator), **given)
        if addr:
            raise UsageError("give either the directory of a stopped meta-root or the address of a running one")
        return function(addresses=[], **given)

    text = "Query this meta-root directly, without a coordinator (repeatable)."
    addr = click.option("--addr", multiple=True, metavar="HOST:PORT", help=text)
    kinds = ("workdir",) * stopped + ("directory", "coordinator")
    note = "A database directory must be that of a stopped meta-root." * stopped
    return cast(_F, db_option(*kinds, unless=("addr",), note=note)(addr(tls_option(collect))))


def _running_or_stopped(function: _F) -> _F:
    return root_options(function, stopped=True)


def _addresses(addr: tuple[str, ...], directory: str | None, coordinator: tuple[str, ...]) -> list[str]:
    found = list(addr)
    if directory is not None:
        found += [record.address for record in load_cluster(directory).role("meta-root")]
    if not found and (coordinators := coordinators_of(coordinator, directory)):
        from nokv.maintenance import views

        found = [member["address"] for member in views.cluster(coordinators, current_tls())["meta_roots"]]
    if not found:
        raise UsageError("no meta-root to ask", hint="name a cluster with --db, or a meta-root with --addr HOST:PORT")
    return found


def _compact(value: Any) -> str:
    """Format a decoded message on one line, with short forms for regions, peers and bytes."""
    if isinstance(value, list):
        return ",".join(_compact(part) for part in value) or "-"
    if isinstance(value, bytes):
        return raw_key_text(value)
    if not isinstance(value, dict):
        return str(value)
    if "peer_id" in value and set(value) <= {"peer_id", "store_id", "role"}:
        learner = "(learner)" if value.get("role") == "learner" else ""
        return f"{value.get('store_id', 0)}:{value['peer_id']}{learner}"
    if "region_id" in value and "epoch" in value:
        start, end = (_compact(value[side]) if side in value else "-" for side in ("start_key", "end_key"))
        epoch, peers = value["epoch"], _compact(value.get("peers", []))
        versions = f"conf {epoch.get('conf_version', 0)} version {epoch.get('version', 0)}"
        return f"{value['region_id']} [{start}, {end}) {versions} peers {peers}"
    return "{" + " ".join(f"{name} {_compact(part)}" for name, part in value.items()) + "}"


@click.command()
@root_options
@click.option("--from", "from_revision", type=click.IntRange(0), default=0, help="Start at this revision.")
@click.option("--limit", type=click.IntRange(0), default=0, help="Maximum number of events; 0 means all.")
@click.option(
    "--kind", default="", help='Print only events whose kind contains this text. "lease" also includes hand-overs.'
)
@click.option("--all", "unfolded", is_flag=True, help="Print each lease renewal and allocator fence on its own line.")
@output_option
def log(addresses: list[str], from_revision: int, limit: int, kind: str, unfolded: bool, output: str) -> None:
    """Print the events of the rooted log, oldest first.

    A run of lease renewals and allocator fences is folded into one line, except in JSON or if --kind asks for them.
    """
    wanted = ("lease", "handoff") if kind == "lease" else (kind,)  # grant, seal, confirm and close

    found = root_events(addresses, current_tls(), from_revision=from_revision)
    rows = (event for event in found if any(part in event.get("kind", "") for part in wanted))

    def human(row: RootEventRow) -> str:
        token = row.get("token", {})
        rest = {k: v for k, v in row.items() if k not in ("token", "kind", "time_ms")}
        details = " ".join(f"{name} {_compact(value)}" for name, value in rest.items())
        return f"{token.get('revision', 0):>6}  {row.get('kind', '?'):<26} {row.get('summary', details)}"

    events = limited(rows, limit)
    fold = output == "table" and not unfolded and kind in ("", "lease")
    emit_rows("root-log", folded(events) if fold else events, output, human)


def folded(events: Iterable[RootEventRow]) -> Iterator[RootEventRow]:
    """Replace each run of routine events by one row with a `summary`."""
    for routine, run in groupby(events, lambda event: event.get("kind") in ROUTINE_KINDS):
        if not routine:
            yield from run
            continue
        first = last = next(run)
        counts = Counter([first["kind"]])
        for last in run:  # noqa: B031 - it continues after the first
            counts[last["kind"]] += 1
        if first is last:
            yield first
        else:
            kinds = ", ".join(f"{count} {kind}" for kind, count in counts.items())
            summary = f"{kinds}, to revision {last['token']['revision']} (--all lists them)"
            yield {"token": first["token"], "kind": "...", "summary": summary}


@click.command()
@root_options
@click.option("--stale", is_flag=True, help="Read one member's local state without confirming it with a quorum.")
@output_option
def snapshot(addresses: list[str], stale: bool, output: str) -> None:
    """Print the current cluster metadata, which is the result of applying every event of `nokv root log`."""
    state = message_values(root_state(addresses, current_tls(), linearizable=not stale))
    emit("root-snapshot", {"state": state}, output, lambda p: table(["field", "value"], list(p["state"].items())))


@click.command()
@root_options
@output_option
def status(addresses: list[str], output: str) -> None:
    """Show each meta-root's leader, term and log indexes, and whether it votes. The exit code is 5 if none answers."""
    peers = members(addresses, current_tls())
    emit("root-status", {"peers": peers}, output, _status_text)


def _status_text(payload: dict[str, list[RootStatus]]) -> str:
    """Format the table of members, followed by the reason for each member that does not vote."""
    rows = [
        (
            x["address"],
            x.get("node_id", x.get("error", "-")),
            x.get("leader_id", "-"),
            x.get("term", "-"),
            x.get("commit_index", "-"),
            x.get("applied_index", "-"),
            x.get("last", {}).get("revision", "-"),
            x.get("standing", "-"),
        )
        for x in payload["peers"]
    ]
    heads = ["address", "node", "leader", "term", "commit", "applied", "revision", "standing"]
    reasons = [f"meta-root {x['node_id']} does not vote: {x['reason']}" for x in payload["peers"] if x.get("reason")]
    if not any(x.get("leader_id") for x in payload["peers"]):
        members = sorted({m["node_id"] for x in payload["peers"] for m in x.get("members", [])})
        votes = sorted(x["node_id"] for x in payload["peers"] if x.get("standing") == "voter")
        reasons.append(f"there is no leader: a majority of the meta-roots {members} must vote, and {votes} do")
    return "\n".join([table(heads, rows), *reasons])


@click.command()
@_running_or_stopped
@output_option
def verify(addresses: list[str], workdir: str | None, output: str) -> None:
    """Replay the whole log, and compare the result with the state that the meta-root serves.

    The exit code is 0 only if they are equal. If the start of the log has been truncated, the command reports that it
    cannot be replayed.
    """
    from nokv.metaroot.audit import verify as verify_state

    truth = _truth(addresses, workdir)
    state, records = truth.state, truth.records
    first = records[0].token.revision - records[0].folded if records else 0
    payload: dict[str, Any] = {
        "revision": state.last.revision,
        "first_revision": first,
        "events": len(records),
        "folded": sum(record.folded for record in records),
        **truth.about,
    }
    if state.last.revision and first != 1:
        emit("root-verify", {**payload, "verdict": "truncated", "differences": []}, output, lambda p: p["verdict"])
        raise PreconditionFailed(
            f"the log was truncated: it starts at revision {first}, so it cannot be replayed",
            hint="check the retained part: nokv root audit",
        )
    found = verify_state(records, state)
    payload |= {"verdict": "differs" if found.differences else "equal", "differences": found.differences}
    emit(
        "root-verify",
        payload,
        output,
        lambda p: (
            f"the state at revision {p['revision']} "
            + ("differs from" if p["differences"] else "equals")
            + f" the replay of all {p['events']} events"
            + (f" and {p['folded']} superseded ones" if p["folded"] else "")
            + "".join(f"\n  differs: {name}" for name in p["differences"])
            + _stopped_text(p)
        ),
    )
    if found.differences:
        raise InvariantError(f"state and log differ in {', '.join(found.differences)}")


@click.command()
@_running_or_stopped
@output_option
def audit(addresses: list[str], workdir: str | None, output: str) -> None:
    """Check the four guarantees of the coordinator lease against the retained log.

    They are primacy, inheritance, silence and finality, and the output explains each. The exit code is 0 only if all
    four hold.
    """
    from nokv.metaroot.audit import GUARANTEES
    from nokv.metaroot.audit import audit as audit_records

    truth = _truth(addresses, workdir)
    found = audit_records(truth.records)
    payload = {
        "complete": found.complete,
        "first_revision": found.first_revision,
        "last_revision": found.last_revision,
        "folded": found.folded,
        "eras": found.eras,
        "handovers": found.handovers,
        "open_handover": found.open_handover,
        "guarantees": [
            {"name": name, "means": means, "holds": not found.problems[name], "problems": found.problems[name]}
            for name, means in GUARANTEES.items()
        ],
        **truth.about,
    }
    emit("root-audit", payload, output, _audit_text)
    if not found.holds:
        raise InvariantError("the rooted log breaks a guarantee")


def _audit_text(payload: dict[str, Any]) -> str:
    lines = [
        f"revisions {payload['first_revision']} to {payload['last_revision']}"
        + ("" if payload["complete"] else " (older events are no longer kept)")
        + (f" ({payload['folded']} superseded fences and renewals were dropped)" if payload["folded"] else "")
        + f": {counted(payload['eras'], 'era')} granted, {counted(payload['handovers'], 'hand-over')}"
        + (f", the one into era {payload['open_handover']} is under way" if payload["open_handover"] else "")
    ]
    for guarantee in payload["guarantees"]:
        lines.append(f"{'holds' if guarantee['holds'] else 'BROKEN':7} {guarantee['name']:12} {guarantee['means']}")
        lines += [f"        {problem}" for problem in guarantee["problems"]]
    return "\n".join(lines) + _stopped_text(payload)


def _truth(addresses: list[str], workdir: str | None) -> Truth:
    return read_truth(addresses, current_tls()) if workdir is None else read_stopped_truth(workdir)


def _stopped_text(payload: dict[str, Any]) -> str:
    if payload["source"] != "stopped":
        return ""
    lines = [f"\nof meta-root {payload['node_id']} of {payload['members']}, stopped"]
    if payload["undecided"]:
        lines.append(f"{payload['undecided']} later entries are not known to this member as committed")
    lines += [f"passed over: {damage}" for damage in payload["damage"]]
    return "\n".join(lines)


@click.command()
@root_options
@output_option
def transitions(addresses: list[str], output: str) -> None:
    """List the splits, merges and membership changes of regions, each either planned or with its outcome.

    An id is derived from the change itself, so a repeated request has the same id.
    """
    from nokv.metaroot.changes import transitions as list_transitions
    from nokv.metaroot.wire import state_from_pb

    state = state_from_pb(root_state(addresses, current_tls()))
    rows: list[dict[str, Any]] = [
        {
            "transition_id": change.transition_id,
            "kind": change.kind,
            "region_id": change.region_id,
            "phase": change.phase.value,
            "revision": change.revision,
        }
        for change in list_transitions(state)
    ]
    emit(
        "root-transitions",
        {"transitions": rows},
        output,
        lambda p: table(
            ["transition", "region", "phase", "ended at revision"],
            [(r["transition_id"], r["region_id"], r["phase"], r["revision"] or "-") for r in p["transitions"]],
        ),
    )

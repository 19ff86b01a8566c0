"""`nokv root log | snapshot | status | verify | audit | transitions`: inspect the meta-root.

The meta-root keeps the cluster's metadata as a log of events, and its state is the result of applying them in order.
`log` prints the events, and `snapshot` and `transitions` print the state. `verify` checks that the two agree, and
`audit` checks the log against the rules of the coordinator lease. These two can also read the directory of a stopped
member. None of the commands here changes anything; `root_member.py` and `root_recover.py` have those that do.
"""

import functools
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from itertools import groupby
from typing import Any, cast

import click

from nokv.admin.maintenance.messages import message_values
from nokv.admin.maintenance.reports import RootEventRow, RootStatus
from nokv.admin.maintenance.truth import Truth, members, read_stopped_truth, read_truth, root_events, root_state
from nokv.cli.main import LazyGroup
from nokv.cli.output import counted, emit, emit_rows, limited, output_option, raw_key_text, table
from nokv.cli.target import coordinators_of, current_admin, db_option, load_cluster, tls_option
from nokv.errors import InvariantError, PreconditionFailed, UsageError

ROUTINE_KINDS = ("lease-renewed", "allocator-fenced", "holds-announced")
"""The events that a healthy coordinator writes all the time. `log` folds them, because they would hide the others."""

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


@click.group(cls=LazyGroup, lazy=COMMANDS)
def root() -> None:
    """Inspect the meta-root, which keeps the cluster metadata in a replicated log, and change its members."""


def root_options[F: Callable[..., Any]](function: F, *, stopped: bool = False) -> F:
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
    kinds = ("workdir", "directory", "coordinator") if stopped else ("directory", "coordinator")
    note = "A database directory must be that of a stopped meta-root." if stopped else ""
    return cast(F, db_option(*kinds, unless=("addr",), note=note)(addr(tls_option(collect))))


def _running_or_stopped[F: Callable[..., Any]](function: F) -> F:
    return root_options(function, stopped=True)


def _addresses(addr: tuple[str, ...], directory: str | None, coordinator: tuple[str, ...]) -> list[str]:
    """Return the meta-roots that --addr or a local cluster names. Only if there are none, ask a coordinator."""
    addresses = list(addr)
    if directory is not None:
        addresses += [record.address for record in load_cluster(directory).role("meta-root")]
    if not addresses and (coordinators := coordinators_of(coordinator, directory)):
        from nokv.admin.maintenance import views

        addresses = [member["address"] for member in current_admin(coordinators).run(views.cluster)["meta_roots"]]
    if not addresses:
        raise UsageError("no meta-root to ask", hint="name a cluster with --db, or a meta-root with --addr HOST:PORT")
    return addresses


def _compact(value: Any) -> str:
    """Format a decoded message on one line, with short forms for regions, peers and bytes."""
    if isinstance(value, list):
        return ",".join(_compact(part) for part in value) or "-"
    if isinstance(value, bytes):
        return raw_key_text(value)
    if not isinstance(value, dict):
        return str(value)
    if "peer_id" in value and set(value) <= {"peer_id", "store_id", "role"}:  # a peer
        learner = "(learner)" if value.get("role") == "learner" else ""
        return f"{value.get('store_id', 0)}:{value['peer_id']}{learner}"
    if "region_id" in value and "epoch" in value:  # a region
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
    wanted = ("lease", "handoff") if kind == "lease" else (kind,)
    all_events = current_admin().run(root_events, addresses, from_revision=from_revision)
    rows = (event for event in all_events if any(part in event.get("kind", "") for part in wanted))

    def human(row: RootEventRow) -> str:
        token = row.get("token", {})
        fields = {name: value for name, value in row.items() if name not in ("token", "kind", "time_ms")}
        details = " ".join(f"{name} {_compact(value)}" for name, value in fields.items())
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
    state = message_values(current_admin().run(root_state, addresses, linearizable=not stale))
    emit("root-snapshot", {"state": state}, output, lambda _: table(["field", "value"], state.items()))


@click.command()
@root_options
@output_option
def status(addresses: list[str], output: str) -> None:
    """Show each meta-root's leader, term and log indexes, and whether it votes. The exit code is 5 if none answers."""
    peers = current_admin().run(members, addresses)
    emit("root-status", {"peers": peers}, output, lambda _: _status_text(peers))


def _status_text(peers: list[RootStatus]) -> str:
    """Format the table of members, followed by the reason for each member that does not vote."""
    rows = [
        (
            peer["address"],
            peer.get("node_id", peer.get("error", "-")),
            peer.get("leader_id", "-"),
            peer.get("term", "-"),
            peer.get("commit_index", "-"),
            peer.get("applied_index", "-"),
            peer.get("last", {}).get("revision", "-"),
            peer.get("standing", "-"),
        )
        for peer in peers
    ]
    heads = ["address", "node", "leader", "term", "commit", "applied", "revision", "standing"]
    reasons = [f"meta-root {peer['node_id']} does not vote: {peer['reason']}" for peer in peers if peer.get("reason")]
    if not any(peer.get("leader_id") for peer in peers):
        member_ids = sorted({member["node_id"] for peer in peers for member in peer.get("members", [])})
        voter_ids = sorted(peer["node_id"] for peer in peers if peer.get("standing") == "voter")
        reasons.append(f"there is no leader: a majority of the meta-roots {member_ids} must vote, and {voter_ids} do")
    return "\n".join([table(heads, rows), *reasons])


@click.command()
@_running_or_stopped
@output_option
def verify(addresses: list[str], workdir: str | None, output: str) -> None:
    """Replay the whole log, and compare the result with the state that the meta-root serves.

    The exit code is 0 only if they are equal. If the start of the log has been truncated, the command reports that it
    cannot be replayed.
    """
    from nokv.cluster.metaroot.audit import verify as verify_state

    truth = _truth(addresses, workdir)
    state, records = truth.state, truth.records
    # A record also stands for the superseded events just before it, which were dropped from the log.
    first = records[0].token.revision - records[0].folded if records else 0
    payload: dict[str, Any] = {
        "revision": state.last.revision,
        "first_revision": first,
        "events": len(records),
        "folded": sum(record.folded for record in records),
        **truth.about,
    }
    if state.last.revision and first != 1:
        emit("root-verify", {**payload, "verdict": "truncated", "differences": []}, output, lambda _: "truncated")
        raise PreconditionFailed(
            f"the log was truncated: it starts at revision {first}, so it cannot be replayed",
            hint="check the retained part: nokv root audit",
        )
    differences = verify_state(records, state).differences
    payload |= {"verdict": "differs" if differences else "equal", "differences": differences}
    emit("root-verify", payload, output, _verify_text)
    if differences:
        raise InvariantError(f"state and log differ in {', '.join(differences)}")


def _verify_text(payload: dict[str, Any]) -> str:
    relation = "differs from" if payload["differences"] else "equals"
    text = f"the state at revision {payload['revision']} {relation} the replay of all {payload['events']} events"
    if payload["folded"]:
        text += f" and {payload['folded']} superseded ones"
    text += "".join(f"\n  differs: {name}" for name in payload["differences"])
    return text + _stopped_text(payload)


@click.command()
@_running_or_stopped
@output_option
def audit(addresses: list[str], workdir: str | None, output: str) -> None:
    """Check the four guarantees of the coordinator lease against the retained log.

    They are primacy, inheritance, silence and finality, and the output explains each. The exit code is 0 only if all
    four hold.
    """
    from nokv.cluster.metaroot.audit import GUARANTEES
    from nokv.cluster.metaroot.audit import audit as audit_records

    truth = _truth(addresses, workdir)
    report = audit_records(truth.records)
    payload = {
        "complete": report.complete,
        "first_revision": report.first_revision,
        "last_revision": report.last_revision,
        "folded": report.folded,
        "eras": report.eras,
        "handovers": report.handovers,
        "open_handover": report.open_handover,
        "guarantees": [
            {"name": name, "means": means, "holds": not report.problems[name], "problems": report.problems[name]}
            for name, means in GUARANTEES.items()
        ],
        **truth.about,
    }
    emit("root-audit", payload, output, _audit_text)
    if not report.holds:
        raise InvariantError("the rooted log breaks a guarantee")


def _audit_text(payload: dict[str, Any]) -> str:
    heading = f"revisions {payload['first_revision']} to {payload['last_revision']}"
    if not payload["complete"]:
        heading += " (older events are no longer kept)"
    if payload["folded"]:
        heading += f" ({payload['folded']} superseded fences and renewals were dropped)"
    heading += f": {counted(payload['eras'], 'era')} granted, {counted(payload['handovers'], 'hand-over')}"
    if payload["open_handover"]:
        heading += f", the one into era {payload['open_handover']} is under way"
    lines = [heading]
    for guarantee in payload["guarantees"]:
        lines.append(f"{'holds' if guarantee['holds'] else 'BROKEN':7} {guarantee['name']:12} {guarantee['means']}")
        lines += [f"        {problem}" for problem in guarantee["problems"]]
    return "\n".join(lines) + _stopped_text(payload)


def _truth(addresses: list[str], workdir: str | None) -> Truth:
    return current_admin().run(read_truth, addresses) if workdir is None else read_stopped_truth(workdir)


def _stopped_text(payload: dict[str, Any]) -> str:
    """Return the lines that qualify a result from a stopped member, whose log may be incomplete."""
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
    from nokv.cluster.metaroot.changes import transitions as list_transitions
    from nokv.cluster.metaroot.wire import state_from_pb

    state = state_from_pb(current_admin().run(root_state, addresses))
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
    columns = ["transition", "region", "phase", "ended at revision"]
    cells = [(row["transition_id"], row["region_id"], row["phase"], row["revision"] or "-") for row in rows]
    emit("root-transitions", {"transitions": rows}, output, lambda _: table(columns, cells))

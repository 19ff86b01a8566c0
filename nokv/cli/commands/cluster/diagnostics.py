"""`nokv hot`, `slow`, `blockers` and `elections`: which keys, requests and clients cause a cluster's trouble.

`nokv release` ends a hold that `blockers` has found.

Each server keeps these records in memory. `nokv.admin.maintenance.diagnostics` asks all of them and merges the answers
into a report, which is printed as JSON or by the `_..._text` function below its command. A server that does not answer
is named in a warning, and the command fails only after it has printed the other answers. A directory has no servers, so
it gets an empty report that says why.
"""

import functools
import math
import os
import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple, cast

import click

from nokv.cli.confirm import dry_run_option
from nokv.cli.output import (
    counted,
    duration_text,
    emit,
    left_out,
    limit_option,
    note,
    output_option,
    quoted,
    raw_key_text,
    require_complete,
    table,
    terminal_limit,
    time_text,
)
from nokv.cli.target import (
    POSITIVE,
    Target,
    cluster_options,
    current_admin,
    current_processes,
    database_options,
)
from nokv.errors import NotSupported

if TYPE_CHECKING:
    from nokv.admin.maintenance.diagnostics import Blockers, ElectionRow, Elections, Hot, SafePointRow, Slow, Survey

KEY_CHARS_MAX = 60
HOT_KEYS_MAX = 1000
"""`hot` ranks at most this many keys of each kind."""
TOGETHER_MS = 5000
"""Equal leader changes of several regions within this time share one line."""
OLD_SNAPSHOT_MS = 120_000
"""`blockers` says how to release a snapshot that is older than this. Even a healthy watcher has an old position."""
_HOLD_NAMES = {"read": "a recent read", "snapshot": "a snapshot", "timestamp": "a timestamp", "watcher": "a watcher"}


def _survey[Report: Mapping[str, object]](target: Target, collect: Callable[[Survey], Awaitable[Report]]) -> Report:
    """Collect a report. A local cluster's description supplies the addresses if no coordinator answers."""
    from nokv.admin.maintenance.diagnostics import survey

    return current_admin(target.coordinators).run(
        survey, collect, current_processes("store"), current_processes("meta-root")
    )


# -- hot keys ---------------------------------------------------------------------------------------------------------
@click.command()
@database_options
@click.option(
    "--seconds",
    metavar="N",
    type=click.FloatRange(0.1, 60),
    default=3.0,
    show_default=True,
    help="Count keys for this long.",
)
@limit_option("keys of each kind", 5)
@output_option
def hot(target: Target, seconds: float, limit: int, output: str) -> None:
    """List the keys with the most reads, writes and conflicts, and the clients that use the most rows.

    The stores count keys only while this command runs. A scan counts as one read of its start key, and with all its
    rows for its client. At most the 1,000 busiest keys of each kind are ranked.
    """
    if math.isnan(seconds):
        raise click.BadParameter("it must be a number", param_hint="--seconds")
    if target.workdir is not None:
        why = "programs use it without a server that could count their keys"
        empty: dict[str, object] = {"reads": [], "writes": [], "conflicts": [], "clients": []}
        _emit_for_directory("hot", target.workdir, why, output, seconds=0, **empty)
        return
    from nokv.admin.maintenance import diagnostics

    if output == "table" and sys.stderr.isatty():
        note(f"counting keys for {seconds:g} s")
    collect = functools.partial(diagnostics.hot, seconds=seconds, limit=min(limit or HOT_KEYS_MAX, HOT_KEYS_MAX))
    _emit("hot", _survey(target, collect), output, _hot_text)


def _hot_text(report: Hot) -> str:
    kinds = {"read": report["reads"], "write": report["writes"], "conflict": report["conflicts"]}
    rows = []
    for kind, busiest in kinds.items():
        for row in busiest:
            share = f"{100 * row['share']:.0f} %"
            rows.append((kind, _rate(row["per_s"]), share, row["region"], row["client"] or "-", _keys(row["key"])))
    if not rows:
        return f"no key was read or written in {report['seconds']:g} s"
    text = table(["kind", "per s", "share", "region", "mostly from", "key"], rows)
    clients = []
    for client in report["clients"]:
        rates = map(_rate, (client["reads_per_s"], client["writes_per_s"], client["scanned_per_s"]))
        clients.append((client["client"], *rates, "-" if client["key"] is None else _keys(client["key"])))
    if clients:
        text += "\n\n" + table(["client", "reads/s", "writes/s", "scanned/s", "scans near"], clients)
    return text


def _rate(per_s: float) -> str:
    return f"{per_s:,.0f}" if per_s >= 10 else f"{per_s:.2g}"


# -- slow requests ----------------------------------------------------------------------------------------------------
@click.command()
@database_options
@limit_option("requests", 20)
@output_option
def slow(target: Target, limit: int, output: str) -> None:
    """List the latest requests that took a store 50 ms or more, with their keys, regions and clients.

    Each store keeps up to 256 of them in memory. Of many in one second, it keeps the first few and much slower ones.
    """
    if target.workdir is not None:
        why = "no server times its requests. `explain get KEY` times one read"
        _emit_for_directory("slow", target.workdir, why, output, requests=[], total=0)
        return
    from nokv.admin.maintenance import diagnostics

    collect = functools.partial(diagnostics.slow, limit=limit or sys.maxsize)
    _emit("slow", _survey(target, collect), output, _slow_text)


def _slow_text(report: Slow) -> str:
    rows = []
    for row in report["requests"]:
        keys = _keys(row["key"], row["keys"]) + (f", failed with {row['error']}" if row["error"] else "")
        took = duration_text(row["duration_ms"] * 1e6)
        rows.append((time_text(row["time_ms"]), took, row["kind"], row["region"], row["client"], keys))
    if not rows:
        return "no request was slow since the stores were started"
    text = table(["time", "took", "kind", "region", "client", "key"], rows)
    if report["total"] > len(rows):
        text += "\n" + left_out(f"{len(rows):,} of {report['total']:,} slow requests since the stores were started")
    return text


# -- locks, snapshots and watchers ------------------------------------------------------------------------------------
@click.command()
@database_options
@limit_option("lines of each kind in a table", 6)
@output_option
def blockers(target: Target, limit: int, output: str) -> None:
    """List the locks, snapshots and watchers with their clients and ages, and say who holds the safe point back.

    A lock makes other clients of its key wait. Snapshots and watchers keep old versions, because the stores remove only
    those from before the safe point. For a directory, this names the process that has it open for writing.
    """
    if target.workdir is not None:
        why, pid = _writer_of(target.workdir)
        empty: dict[str, object] = {"safe_point": None, "locks": [], "snapshots": [], "watchers": []}
        _emit_for_directory("blockers", target.workdir, why, output, writer_pid=pid, **empty)
        return
    from nokv.admin.maintenance import diagnostics

    report = _survey(target, diagnostics.blockers)
    _emit("blockers", report, output, functools.partial(_blockers_text, limit=limit or sys.maxsize))
    if report["safe_point"] is None:
        require_complete(["no coordinator holds the lease"])


def _writer_of(workdir: str) -> tuple[str, int | None]:
    """Describe the process that has a directory open for writing, and return its id if that is known."""
    from nokv.engine.directory.lock_owner import is_shared, owner_of

    if is_shared(workdir):
        return "it is open with shared=True, so only processes that share it can write", None
    if pid := owner_of(os.path.join(workdir, "LOCK")):
        who = "this session" if pid == os.getpid() else f"process {pid}"
        return f"{who} has it open for writing, so others can only read", pid
    return "no process is known to have it open for writing", None


def _blockers_text(report: Blockers, limit: int) -> str:
    from nokv.admin.maintenance.health import duration

    locks = [("lock", row["age_ms"], row["client"], _keys(row["key"], row["keys"])) for row in report["locks"]]
    snapshots = []
    for hold in report["snapshots"]:
        # An open snapshot is renewed for as long as its client wants, so its present end would mislead.
        is_open = hold["renewed"] and hold["kind"] == "snapshot"
        end = "" if is_open else f", for {duration(hold['ends_in_ms'])} more"
        snapshots.append((hold["kind"], hold["age_ms"], hold["client"], f"old versions{end}"))
    watchers = []
    for watcher in report["watchers"]:
        if watcher["key"] is None:  # No store serves this watcher now. Only its position is kept.
            holds = f"its last position, for {duration(watcher['ends_in_ms'] or 0)} more"
        else:
            holds = f"changes under {_keys(watcher['key'])}" if watcher["key"] else "changes of all plain keys"
        watchers.append(("watcher", watcher["age_ms"], watcher["client"], holds))

    shown = locks[:limit] + snapshots[:limit] + watchers[:limit]
    rows = [(kind, duration(age_ms), client or "unknown", holds) for kind, age_ms, client, holds in shown]
    lines = [_safe_point_text(report["safe_point"])]
    lines.append(table(["kind", "age", "client", "holds"], rows) if rows else "no locks, snapshots or watchers")
    if hidden := len(locks) + len(snapshots) + len(watchers) - len(shown):
        lines.append(left_out(f"and {counted(hidden, 'younger one')}; --limit shows more"))
    oldest = next(iter(report["snapshots"]), None)
    if oldest is not None and oldest["age_ms"] > OLD_SNAPSHOT_MS:
        lines.append(f"if the oldest {oldest['kind']} was forgotten: release {quoted(oldest['client'])}")
    return "\n".join(lines)


def _safe_point_text(point: SafePointRow | None) -> str:
    from nokv.admin.maintenance.health import duration

    if point is None:
        return "the safe point and the snapshots are unknown without an answer from the lease holder"
    if point["unknown_for_ms"]:
        wait = duration(point["unknown_for_ms"])
        return f"the safe point stands still for {wait} more, until the holds of the previous lease holder have ended"
    text = f"the safe point is {duration(point['age_ms'])} old"
    if (hold := point["held_by"]) is None:
        return f"{text}, and no client holds it back"
    return f"{text}, held back by {_HOLD_NAMES.get(hold['kind'], 'a hold')} of {hold['client']}"


@click.command()
@click.argument("client")
@cluster_options
@click.option("--watchers", is_flag=True, help="Release the positions of the client's watchers instead.")
@dry_run_option
@output_option
def release(client: str, coordinators: list[str], watchers: bool, dry_run: bool, output: str) -> None:
    """End the snapshots and timestamps that CLIENT holds now, so that the stores can remove old versions.

    CLIENT is a name that `nokv blockers` shows. Its reads at those snapshots stay correct until the versions are
    removed, and then fail as too old. It can take new snapshots. This needs the role admin.
    """
    from nokv.admin.maintenance import diagnostics
    from nokv.admin.maintenance.health import duration

    work = functools.partial(diagnostics.release, client=client, watchers=watchers, dry_run=dry_run)
    oldest = current_admin(coordinators).run(diagnostics.survey, work)
    action = "would release" if dry_run else "released"
    text = f"{action} the {oldest['kind']}s of {client}; the oldest is {duration(oldest['age_ms'])} old"
    emit("release", {"oldest": oldest, "dry_run": dry_run}, output, lambda _: text)


# -- leader changes ---------------------------------------------------------------------------------------------------
@click.command()
@database_options
@click.option("--region", "region_id", metavar="ID", type=POSITIVE, help="Show only this region.")
@limit_option("lines in a table", 20)
@output_option
def elections(target: Target, region_id: int | None, limit: int, output: str) -> None:
    """List the latest elections and leader transfers of the regions and the meta-root, each with its reason.

    Each server keeps its last 1,024 in memory. Its log has the earlier ones.
    """
    if target.workdir is not None:
        _emit_for_directory("elections", target.workdir, "it has no replicas and no leader", output, elections=[])
        return
    from nokv.admin.maintenance import diagnostics

    collect = functools.partial(diagnostics.elections, region_id=region_id)
    report = _survey(target, collect)
    _emit("elections", report, output, functools.partial(_elections_text, limit=limit or sys.maxsize))


class _ElectionLine(NamedTuple):
    """Equal leader changes of several regions, as the loss of a store causes them."""

    newest: ElectionRow
    regions: set[int | None]  # None is the meta-root


def _election_lines(rows: list[ElectionRow]) -> list[_ElectionLine]:
    """Group the leader changes, which are sorted newest first. A second change of one region begins a new line."""
    lines = []
    open_lines: dict[object, _ElectionLine] = {}
    for row in rows:
        change = (row["previous"], row["leader"], row["reason"])
        line = open_lines.get(change)
        if line is None or row["region"] in line.regions or line.newest["time_ms"] - row["time_ms"] >= TOGETHER_MS:
            line = open_lines[change] = _ElectionLine(row, set())
            lines.append(line)
        line.regions.add(row["region"])
    return lines


def _elections_text(report: Elections, limit: int) -> str:
    lines = _election_lines(report["elections"])
    rows = []
    for row, regions in lines[:limit]:
        region = counted(len(regions), "region") if len(regions) > 1 else row["region"] or "-"
        reason = row["reason"] or f"only the log of {row['leader']} has the reason"
        rows.append((time_text(row["time_ms"]), region, row["previous"] or "-", row["leader"] or "-", reason))
    if not rows:
        return "no running server has seen such a change of leader"
    text = table(["time", "region", "from", "to", "because"], rows)
    if len(lines) > limit:
        text += "\n" + left_out(f"and {counted(len(lines) - limit, 'earlier line')}; --limit shows more")
    return text


# -- output -----------------------------------------------------------------------------------------------------------
def _emit[Report: Mapping[str, object]](kind: str, report: Report, output: str, human: Callable[[Report], str]) -> None:
    """Print a report after the processes that it lacks, and raise Unavailable if there are any.

    In JSON, each raw key becomes a family and a key."""
    missing = cast("Sequence[str]", report["missing"])
    if output == "table":
        warnings = "".join(f"warning  {text}\n" for text in missing)
        emit(kind, report, output, lambda _: warnings + human(report))
    else:
        lists = {name: list(map(_with_family, rows)) for name, rows in report.items() if isinstance(rows, list)}
        emit(kind, {**report, **lists}, output, str)
    require_complete(missing)


def _with_family(row: object) -> object:
    """Return a row whose raw key is split into the name of a family and the key that a program uses."""
    from nokv.cli.family_names import current_family_names
    from nokv.cluster.keyspace import PLAIN, PREFIX_BYTES, RESERVED, in_area
    from nokv.cluster.keytext import family_and_key

    if not isinstance(row, dict) or "key" not in row:
        return row
    raw = row["key"]
    if raw is None:
        return {**row, "family": None}
    if not in_area(raw):
        return {**row, "family": PLAIN.name, "key": PLAIN.unwrap(raw)}
    family_id = int.from_bytes(raw[len(RESERVED) : PREFIX_BYTES])
    family, key = family_and_key(current_family_names().get(family_id, f"family {family_id}"), raw[PREFIX_BYTES:])
    return {**row, "family": family, "key": key}


def _keys(first: bytes, count: int = 1) -> str:
    """Format the first of `count` raw keys, and the number of the others."""
    return raw_key_text(first, limit=terminal_limit(KEY_CHARS_MAX)) + (f" and {count - 1:,} more" if count > 1 else "")


def _emit_for_directory(kind: str, workdir: str, why: str, output: str, **fields: object) -> None:
    """Print a report without rows, and the reason. Raise NotSupported for the directory of a cluster's server."""
    from nokv.engine.directory.contents import require_directory
    from nokv.engine.directory.mode import CLUSTER, read_mode
    from nokv.env.files import OsFiles

    require_directory(OsFiles(), workdir)
    if read_mode(workdir, OsFiles()).mode == CLUSTER:
        hint = f"nokv {kind} --db HOST:PORT, with the address of a coordinator"
        raise NotSupported(f"{workdir} belongs to a cluster, whose servers keep these records in memory", hint=hint)
    text = f"{workdir} is a directory: {why}"
    emit(kind, {**fields, "missing": [], "note": text}, output, lambda _: text)

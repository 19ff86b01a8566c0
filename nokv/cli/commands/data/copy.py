"""`nokv copy FROM TO`: between directories, clusters, etcd and TiKV.

A copy makes TO equal to one snapshot of FROM (`nokv.backup.copy`). It first looks for keys that TO would lose, and
needs --replace and a confirmation for those. When FROM is a server, a marker records the snapshot's timestamp. An
interrupted copy resumes at that timestamp, because at a newer one the keys that it has written might look like losses.
"""

from contextlib import ExitStack
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from nokv.api.hidden import check_not_hidden
from nokv.cli.confirm import ask_name, confirm_option
from nokv.cli.locations import resolve_target
from nokv.cli.notation import key_text, key_word, notation_options
from nokv.cli.output import counted, emit, note, output_option, table
from nokv.cli.paths import TargetPath
from nokv.cli.progress import ProgressLine
from nokv.cli.selection import Selection, common_prefix, every_family
from nokv.cli.target import POSITIVE, current_tls_dir, given_tls_dir, tls_option
from nokv.cluster.keyspace import PLAIN_NAME
from nokv.errors import NotSupported, PreconditionFailed, Unavailable, UsageError

if TYPE_CHECKING:
    from nokv.backup.copy import Changes
    from nokv.backup.endpoints import Endpoint
    from nokv.backup.transfer.bulk import BulkRows


@dataclass(slots=True, frozen=True)
class _Options:
    prefix: bytes | None
    family: str | None
    to_family: str | None
    at: int | None
    drop_ttl: bool
    replace: bool
    confirm: str
    dry_run: bool


class _Side(NamedTuple):
    """FROM or TO, with the one family that is copied there, or with None for all."""

    endpoint: Endpoint
    family: str | None


@click.command()
@click.argument("source", metavar="FROM", type=TargetPath())
@click.argument("target", metavar="TO", type=TargetPath())
@click.option("--prefix", help="Copy and compare only the keys that start with this prefix.")
@click.option("--family", help="Copy only this family of a directory, or between two clusters.  [default: all]")
@click.option("--to-family", metavar="NAME", help="Copy the family that --family names into this family of TO.")
@click.option("--at", type=POSITIVE, help="Read FROM as of this timestamp, or this revision of etcd.  [default: now]")
@click.option(
    "--drop-ttl", is_flag=True, help="Copy expiring values without their time to live, so that they never expire in TO."
)
@click.option(
    "--replace", is_flag=True, help="Overwrite keys whose values differ in TO, and delete keys that FROM lacks."
)
@confirm_option
@click.option("--dry-run", is_flag=True, help="Read both sides and print what would change, without changing it.")
@click.option(
    "--from-tls-dir", type=click.Path(), help="Certificate directory for FROM.  [default for nokv://: --tls-dir]"
)
@click.option("--to-tls-dir", type=click.Path(), help="Certificate directory for TO.  [default for nokv://: --tls-dir]")
@notation_options
@tls_option
@click.option(
    "--timeout", "timeout_s", type=float, default=30.0, show_default=True, help="Seconds to wait for each request."
)
@output_option
def copy(
    source: str,
    target: str,
    prefix: str | None,
    family: str | None,
    to_family: str | None,
    from_tls_dir: str | None,
    to_tls_dir: str | None,
    timeout_s: float,
    output: str,
    **options: Any,
) -> None:
    """Copy a consistent snapshot of FROM into TO, read it back, and print its digest.

    Each side is a directory, the directory of a local cluster, nokv://HOST:PORT, etcd://HOST:PORT, tikv://HOST:PORT
    or @NAME. FROM may be in use. After an interrupt, the same command resumes. No data in TO is lost without --replace.
    A declared family takes along its declaration, its indexes and the counter of `add`.

    \b
    Example:
      nokv copy etcd://127.0.0.1:2379 data
    """
    from nokv.backup.endpoints import DirectoryEndpoint

    if to_family is not None and family is None:
        raise UsageError("--to-family needs --family", hint=f"--family {PLAIN_NAME} names the default family of FROM")
    for name in filter(None, (family, to_family)):
        check_not_hidden(name)
    origin = _endpoint(source, family, from_tls_dir, timeout_s)
    destination = _endpoint(target, to_family or family, to_tls_dir, timeout_s)
    if origin.name == destination.name and to_family in (None, family):
        raise UsageError(f"FROM and TO are both {origin.name}")
    if options["at"] and isinstance(origin, DirectoryEndpoint):
        raise UsageError("--at is for a server: a directory keeps no old versions")
    sides = _sides(origin, destination, family, to_family)
    wanted = _prefix(prefix, sides, family, replace=options["replace"]) if prefix else None
    result = _copy(sides, _Options(wanted, family, to_family, **options))
    del result["first_loss"]
    emit("copy", {"from": origin.name, "to": destination.name, **result}, output, _text)


def _sides(source: Endpoint, target: Endpoint, family: str | None, to_family: str | None) -> tuple[_Side, _Side]:
    """Return both endpoints with the family that is copied there.

    Between a directory and a server, --family alone names the directory's family, and the server has its rows as plain
    keys. Those cannot be declared, so a declared family has its name on a cluster too."""
    from nokv.backup.endpoints import ServerEndpoint

    servers = [endpoint for endpoint in (source, target) if isinstance(endpoint, ServerEndpoint)]
    if to_family not in (None, PLAIN_NAME) and isinstance(target, ServerEndpoint) and not target.has_families:
        raise UsageError(f"{target.name} has no families", hint="leave --to-family out")
    if family is None or to_family is not None or len(servers) != 1:
        return _Side(source, family), _Side(target, to_family or family)
    if servers[0].has_families and source.is_declared(family):
        return _Side(source, family), _Side(target, family)
    if source is servers[0] and family in source.read().families():
        raise UsageError(
            f"{source.name} has a family {family} too, but --family would copy its plain family into the directory's",
            hint=f"to copy that family: --to-family {family}; "
            f"to copy the plain one: --family {PLAIN_NAME} --to-family {family}",
        )
    if source is servers[0]:
        return _Side(source, PLAIN_NAME), _Side(target, family)
    return _Side(source, family), _Side(target, PLAIN_NAME)


def _prefix(text: str, sides: tuple[_Side, _Side], family: str | None, *, replace: bool) -> bytes:
    """Return the meaning of --prefix for the keys that are copied, and for those that `replace` may delete."""
    # A word may be text or a typed key (`notation.py`). If it can only be text, the stored keys need not be read.
    # In a named family, the declared types may give any word a meaning.
    word = key_word(text, family, "prefix")
    if word.typed is None and not word.may_match_a_tag and family in (None, PLAIN_NAME):
        return word.plain

    # Otherwise the stored keys decide: those of FROM, and with `replace` also those of TO.
    selections: list[Selection] = []
    with ExitStack() as opened:
        for endpoint, name in sides if replace else sides[:1]:
            if (store := endpoint.open_store()) is not None:
                selections += every_family(opened.enter_context(store), name)
        return common_prefix(selections, word, deletes=replace)


def _endpoint(text: str, family: str | None, tls_dir: str | None, timeout_s: float) -> Endpoint:
    """Return one side of the copy. Its own certificate, `tls_dir`, takes precedence over any other."""
    from nokv.backup.endpoints import DirectoryEndpoint, ServerEndpoint

    kind, address, named_tls_dir = resolve_target(text)
    if kind == "workdir":
        return DirectoryEndpoint(address, family)
    if named_tls_dir:
        tls_dir = tls_dir or given_tls_dir() or named_tls_dir
    if kind == "directory":
        from nokv.local.cluster import LocalCluster

        local = LocalCluster.load(address)
        address = f"nokv://{','.join(local.coordinator_addresses)}"
        if local.client_tls_dir:  # Otherwise the cluster has no TLS, and --tls-dir is meant for the other side.
            tls_dir = tls_dir or current_tls_dir() or local.client_tls_dir
    elif address.startswith("nokv://"):
        tls_dir = tls_dir or current_tls_dir()
    elif "://" not in address:
        raise UsageError(f"{text} looks like an address", hint=f"nokv://{text}, etcd://{text}, or ./{text}")
    return ServerEndpoint(address, tls_dir, timeout_s)


def _copy(sides: tuple[_Side, _Side], options: _Options) -> dict[str, Any]:
    """Run the copy, or only plan it, and return the fields of the result."""
    from nokv.backup.copy import Copy
    from nokv.backup.endpoints import ResumeMarker, ServerEndpoint

    (source, source_family), (target, target_family) = sides
    prefix, timestamp = options.prefix, None
    marker = ResumeMarker(source, target, prefix, options.family, options.to_family)
    with source.read() as reading, ExitStack() as opened:
        # 1. Open both sides. In a dry run, `writing` is None if the target does not exist.
        if isinstance(source, ServerEndpoint):
            timestamp = source.pin(options.at or 0, prefix)  # fail before the target is created
            if source_family is not None:
                reading.family(source_family)
        if not options.dry_run and not isinstance(target, ServerEndpoint):
            target.prepare_for(source)
        writing = target.preview() if options.dry_run else target.write()
        if writing is not None:
            opened.enter_context(writing)
        if target_family is not None and isinstance(target, ServerEndpoint):
            writing = target.family(target_family, create=not options.dry_run)

        # 2. Go back to the snapshot of an interrupted copy, if that has written anything.
        if isinstance(source, ServerEndpoint):
            earlier = 0 if options.at or options.replace else marker.read()
            if earlier and writing is not None and _has_keys(writing, prefix, in_all_families=source_family is None):
                try:
                    timestamp = source.pin(earlier, prefix)
                    note("resuming an interrupted copy")
                except PreconditionFailed:
                    note("the source no longer has the snapshot of the interrupted copy")
            note(f"reading {source.name} as of {timestamp}")

        # 3. Select the families. The endpoint of a directory has done that already.
        families = reading.families() if options.family is None else []
        rows = reading
        if source_family is not None and isinstance(source, ServerEndpoint):
            rows = reading.family(source_family)
        line = opened.enter_context(ProgressLine())
        progress = line.update if line.shown else None
        job = Copy(rows, prefix=prefix, drop_ttl=options.drop_ttl, say=note, families=families, progress=progress)

        # 4. Find out what the target would lose, and get permission for that.
        if options.dry_run or writing is None:
            changes = job.plan(writing, target.check_rows)
            _permit(changes, target, options)
            return {"dry_run": True, "timestamp": timestamp, **asdict(changes)}
        losses = job.losses(writing)
        line.clear()
        replace = _permit(losses, target, options)

        # 5. Copy. The marker stays only if the same snapshot should be tried again.
        try:
            if timestamp:
                marker.write(timestamp)
        except OSError as error:
            note(f"if this copy is interrupted, resume with --at {timestamp} ({error})")
        try:
            changes, digest = job.run(writing, replace=replace)
        except KeyboardInterrupt, Unavailable:
            line.say(f"{target.name} may be incomplete; the same command resumes it")
            raise
        except NotSupported, UsageError:
            marker.remove()  # the target refuses a row of this snapshot, so the next copy must read a new one
            raise
        marker.remove()
    totals = {"keys": digest.keys, "bytes": digest.bytes, "digest": digest.digest}
    return {"timestamp": timestamp, **asdict(changes), **totals}


def _has_keys(rows: BulkRows, prefix: bytes | None, *, in_all_families: bool) -> bool:
    others = map(rows.family, rows.families()) if in_all_families else ()
    return any(family.has_keys(prefix=prefix) for family in (rows, *others))


def _permit(changes: Changes, target: Endpoint, options: _Options) -> bool:
    """Return True if the user allows the copy to overwrite or delete keys, and False if it affects none.

    Raise PreconditionFailed if it would lose keys and the user has not allowed that.
    """
    if changes.first_loss is None:
        return False
    effect = (
        f"the copy would overwrite {counted(changes.overwritten, 'key')} of {target.name} and delete "
        f"{changes.deleted:,}; the first is {key_text(changes.first_loss, limit=80)}"
    )
    if not options.replace:
        raise PreconditionFailed(effect, hint="--replace allows that; --prefix leaves other keys alone")
    if not options.dry_run:
        ask_name(target.short_name, options.confirm, effect)
    return True


def _text(payload: dict[str, Any]) -> str:
    """Format the fields that have a value, one to a line. The first one serves as the header of the table."""
    first, *others = [(name, value) for name, value in payload.items() if value is not None and name != "dry_run"]
    return ("dry run: nothing was changed\n" if "dry_run" in payload else "") + table(first, others)

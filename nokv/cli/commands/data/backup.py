"""`nokv backup create | mark | list | verify | restore | prune | metrics | keygen | rekey`, and `nokv digest`.

A repository is a directory or a bucket that holds the backups of one or more databases, its sources. `nokv.backup`
reads and writes it, and this module checks the options and formats the results. `backup_follow.py` has the command that
stores the changes between backups. `digest` is here because it shows whether a restored copy equals its original.
"""

import os
from collections.abc import Callable
from dataclasses import asdict
from datetime import datetime
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, cast

import click

from nokv.cli.main import LazyGroup
from nokv.cli.output import counted, emit, note, output_option, quoted, size_text, table
from nokv.cli.progress import ProgressLine
from nokv.cli.target import (
    Target,
    at_option,
    cluster_options,
    current_tls_dir,
    database_options,
    open_target,
    target_options,
)
from nokv.cluster.timestamps import physical_ms
from nokv.errors import Corruption, NotFound, PreconditionFailed, UsageError

if TYPE_CHECKING:
    from nokv.backup.history import History
    from nokv.backup.listing import Backup
    from nokv.backup.storage import Storage


COMMANDS = {
    "create": (".data.backup:create", "Back up a directory or a running cluster."),
    "follow": (".data.backup_follow:follow", "Back up every second of a directory or a cluster."),
    "mark": (".data.backup:mark", "Pin a cluster's current state for ten minutes, for --at."),
    "list": (".data.backup:list_", "List the backups in a repository."),
    "verify": (".data.backup:verify", "Read backups and verify their checksums."),
    "restore": (".data.backup:restore", "Restore a backup into a new directory or cluster."),
    "prune": (".data.backup:prune", "Remove old backups."),
    "metrics": (".data.backup:metrics", "Print the time of the newest backups for Prometheus."),
    "keygen": (".data.backup:keygen", "Make a key for encrypted backups."),
    "rekey": (".data.backup:rekey", "Change the key of an encrypted repository."),
}


def repository_argument[F: Callable[..., Any]](function: F) -> F:
    """Add REPOSITORY and --key-file. The command receives the open storage as `repository`."""

    @wraps(function)
    def unlock(repository: str, key_file: str | None, **given: Any) -> Any:
        from nokv.backup.repository import open_storage

        return function(repository=open_storage(repository, key_file=key_file), **given)

    text = "The key of an encrypted repository. With it, a new repository is encrypted.  [env: NOKV_BACKUP_KEY_FILE]"
    key_option = click.option("--key-file", type=click.Path(), metavar="FILE", help=text)
    return cast(F, click.argument("repository", type=click.Path())(key_option(unlock)))


must_exist_option = click.option(
    "--must-exist", is_flag=True, help="Refuse a repository that holds no backup yet, such as an unmounted disk."
)
name_option = click.option(
    "--source",
    metavar="NAME",
    help="The name of this database in the repository.  [default: HOST:PATH; a cluster keeps its directory's name]",
)
source_option = click.option(
    "--source", metavar="NAME", help="Select the backups of this database. `nokv backup list` shows the names."
)
history_option = partial(click.option, "--history", metavar="ID")
keep_option = partial(click.option, type=click.IntRange(0), default=0, metavar="N")
id_option = click.option(
    "--backup", "backup_id", metavar="ID", help="Select this backup. `nokv backup list` shows the ids."
)


@click.group(cls=LazyGroup, lazy=COMMANDS)
def backup() -> None:
    """Create and manage backups. A repository is a directory, or s3://, gs:// or az://BUCKET/PATH."""


def _reporting(line: ProgressLine, label: str) -> dict[str, Any]:
    """Return the arguments for reporting: a bar on a terminal, and a line for each file elsewhere."""
    if line.shown:
        return {"say": line.say, "progress": partial(line.update, label)}
    return {"say": note, "say_file": note}


@click.command()
@repository_argument
@database_options
@at_option
@click.option(
    "--scratch", type=click.Path(), help="Directory for the temporary copy of an etcd member's data.  [default: TMPDIR]"
)
@click.option("--full", is_flag=True, help="Store all rows, and share nothing with earlier backups.")
@must_exist_option
@name_option
@output_option
def create(
    repository: Storage,
    full: bool,
    must_exist: bool,
    source: str | None,
    target: Target,
    timestamp: int | None,
    scratch: str | None,
    output: str,
) -> None:
    """Back up a directory, or a consistent snapshot of a running cluster, to REPOSITORY.

    Only the changes since the previous backup are stored, and nothing in REPOSITORY is changed or deleted. An
    interrupted backup is never restored.
    """
    from nokv.backup.create import create_from_cluster, create_from_open_directory

    if timestamp is not None and target.workdir is not None:
        raise UsageError("--at is for a cluster")
    with ProgressLine() as line:
        options = _reporting(line, "backing up")
        options.update(full=full, source=source, must_exist=must_exist)
        if target.workdir is None:
            done = create_from_cluster(
                target.coordinators, repository, at=timestamp or 0, tls_dir=current_tls_dir(), **options
            )
        else:
            done = create_from_open_directory(target.workdir, repository, scratch=scratch, **options)
    payload = {**_row(done.backup), "copied_files": done.copied_files, "copied_bytes": done.copied_bytes}
    emit("backup-create", payload, output, _created_text)


def _row(described: Backup) -> dict[str, Any]:
    """Return the fields that describe a backup in JSON."""
    names = ("id", "created_ms", "source", "timestamp", "digest", "keys", "bytes", "name", "data_ms", "new_bytes")
    fields = {name: getattr(described, name) for name in names}
    return {**fields, "files": len(described.files), "history": described.history_id}


def _created_text(payload: dict[str, Any]) -> str:
    text = f"backup {payload['id']}: {counted(payload['files'], 'file')}, {payload['copied_files']} of them new"
    if payload["digest"]:
        text += f"\ntimestamp  {payload['timestamp']}\nkeys       {payload['keys']}\ndigest     {payload['digest']}"
    return text


@click.command()
@cluster_options
@output_option
def mark(coordinators: list[str], output: str) -> None:
    """Print the cluster's current timestamp, and keep the data as of that time for ten minutes. Nothing is copied.

    Run this before a risky change. `backup create`, `migrate collapse` and `digest` accept the timestamp as --at.
    """
    from nokv.backup.mark import mark as keep

    timestamp = keep(coordinators, tls_dir=current_tls_dir())
    emit("backup-mark", {"timestamp": timestamp}, output, lambda _: str(timestamp))


@click.command("list")
@repository_argument
@output_option
def list_(repository: Storage, output: str) -> None:
    """List the complete backups in REPOSITORY, oldest first, and then any that are damaged or unfinished.

    If a follower has run, also list the spans of time that `restore --at` accepts, and why each one ends. If a source
    has several histories, list these too.
    """
    from nokv.backup.catalog import read_catalog, read_histories
    from nokv.backup.replay import line_spans

    catalog = read_catalog(repository)
    rows = {backup.id: _row(backup) for backup in catalog.backups}
    payload: dict[str, Any] = {"backups": list(rows.values()), "not_whole": catalog.not_whole()}
    payload |= {"spans": [], "histories": []}
    for name, backups in catalog.sources().items():
        histories = read_histories(repository, catalog, backups)
        current = histories.current()
        for history in histories.all:
            for backup in history.backups:
                rows[backup.id]["history"] = history.id
            state = "outdated" if history not in current else "current" if len(current) == 1 else "rival"
            payload["histories"].append({"name": name, "state": state, **_history_row(history)})
        for history in current:
            for span in line_spans(repository, catalog, histories, history):
                times = {"from_ms": span.since_ms, "to_ms": span.until_ms, "ends_because": span.why}
                payload["spans"].append({"name": name, "history": history.id, **times})
    _warn_of_unencrypted(repository)
    emit("backup-list", payload, output, _list_text)


def _history_row(history: History) -> dict[str, Any]:
    """Return the fields that describe a history in JSON."""
    fork = history.lineage.forks[-1] if history.lineage.forks else None
    origin = {"parent": fork and fork.parent, "begun_by": fork and fork.reason, "branched_at": fork and fork.position}
    written_ms = history.tip.dated_ms or None
    return {"id": history.id, "location": history.lineage.location, "last_write_ms": written_ms, **origin}


def _list_text(payload: dict[str, Any]) -> str:
    from nokv.backup.times import format_time

    # The histories are shown only if a source has several.
    has_branches = len(payload["histories"]) > len({row["name"] for row in payload["histories"]})

    def with_history(header: list[str], rows: list[list[str]], described: list[dict[str, Any]]) -> str:
        if not has_branches:
            return table(header, rows)
        return table([*header, "history"], [[*row, one["history"]] for row, one in zip(rows, described, strict=True)])

    rows = []
    for row in payload["backups"]:
        when = datetime.fromtimestamp(row["data_ms"] // 1000).astimezone().isoformat()
        # Earlier formats recorded no name, and counted the keys only together with a digest.
        keys = f"{row['keys']:,}" if row["name"] or row["digest"] else "?"
        name = row["name"] or f"unknown {row['source']}"
        rows.append([row["id"], name, when, keys, size_text(row["bytes"]), size_text(row["new_bytes"])])
    header = ["backup", "source", "time", "keys", "size", "new"]
    text = with_history(header, rows, payload["backups"]) if rows else "no whole backup"
    text += "".join(f"\nnot whole: {name}: {why}" for name, why in payload["not_whole"].items())
    if has_branches:
        rows = []
        for row in payload["histories"]:
            origin = f"{row['begun_by']} of {row['parent'] or 'another database'}" if row["begun_by"] else ""
            written = format_time(row["last_write_ms"]) if row["last_write_ms"] else "unknown"
            rows.append([row["id"], row["name"], row["state"], written, row["location"], origin])
        text += f"\n\n{table(['history', 'source', 'state', 'last write by', 'database', 'begun by'], rows)}"
    if payload["spans"]:
        rows = [
            [span["name"], format_time(span["from_ms"]), format_time(span["to_ms"]), span["ends_because"]]
            for span in payload["spans"]
        ]
        text += f"\n\n{with_history(['source', 'from', 'to', 'ends because'], rows, payload['spans'])}"
    return text


def _warn_of_unencrypted(repository: Storage) -> None:
    """Name the unencrypted backups in an encrypted repository. Other repositories have no such list."""
    for name in sorted(getattr(repository, "plain_backups", ())):
        note(f"warning: an earlier release has stored {repository.name}/{name} without encryption; delete that folder")


@click.command()
@repository_argument
@id_option
@output_option
def verify(repository: Storage, backup_id: str | None, output: str) -> int:
    """Read every byte of all backups in REPOSITORY, or of one, and verify the checksums.

    The exit code is 6 if a backup is damaged, 3 if there is none, and 4 if all are archived.
    """
    from nokv.backup.restore import verify as read_all

    with ProgressLine() as line:
        payload = asdict(read_all(repository, backup_id, progress=partial(line.update, "verifying")))
    _warn_of_unencrypted(repository)
    emit("backup-verify", payload, output, _verified_text)
    if payload["damaged"]:
        return Corruption.exit_code
    return PreconditionFailed.exit_code if payload["archived"] and not payload["whole"] else 0


def _verified_text(payload: dict[str, Any]) -> str:
    lines = [f"whole      {name}" for name in payload["whole"]]
    lines += [f"damaged    {name}: {why}" for name, why in payload["damaged"].items()]
    lines += [f"not whole  {name}: {why}" for name, why in payload["cut_off"].items()]
    lines += [f"archived   {name}: {why}" for name, why in payload["archived"].items()]
    if payload["damaged"]:
        lines.append("next       make a new backup with --full, then: nokv backup prune REPOSITORY --backup ID")
    return "\n".join(lines) or "no backup"


@click.command()
@repository_argument
@click.option("--workdir", type=click.Path(), help="Restore into this new standalone directory.")
@click.option(
    "--dir", "directory", type=click.Path(), help="Restore into a new local cluster in this directory, and start it."
)
@click.option("--stores", type=click.IntRange(1, 64), help="Number of stores of the new cluster.  [default: 3]")
@click.option(
    "--meta-roots", type=click.Choice(["1", "3", "5"]), help="Number of meta-roots of the new cluster.  [default: 3]"
)
@id_option
@source_option
@history_option(help="Choose among databases that have gone on under one source. `nokv backup list` shows the ids.")
@at_option
@click.option(
    "--bump-revision",
    type=click.IntRange(0, 1 << 62),
    default=0,
    metavar="N",
    help="For a backup of nokv etcd: raise the revision by N, and mark all earlier ones as compacted.",
)
@click.option(
    "--if-missing", is_flag=True, help="Do nothing if the destination holds a database, or the source has no backup."
)
@output_option
def restore(
    repository: Storage,
    workdir: str | None,
    directory: str | None,
    stores: int | None,
    meta_roots: str | None,
    backup_id: str | None,
    source: str | None,
    history: str | None,
    timestamp: int | None,
    bump_revision: int,
    if_missing: bool,
    output: str,
) -> None:
    """Restore the newest complete backup in REPOSITORY into a new directory or a new local cluster of any size.

    The changes that `nokv backup follow` has stored are included. With --at, restore the state at that time, or without
    a follower the newest backup up to it. Existing files are never overwritten. For a cluster on several machines,
    restore a directory and then promote it.
    """
    from nokv.backup.building import check_free
    from nokv.backup.catalog import read_catalog
    from nokv.backup.replay import locate
    from nokv.backup.restore import restore_point
    from nokv.backup.times import format_time
    from nokv.env.files import OsFiles

    # 1. Check the options.
    if bool(workdir) == bool(directory) or (workdir and (stores or meta_roots)):
        raise UsageError(
            "restore needs exactly one destination", hint="--workdir NEW_DIRECTORY, or --dir NEW_CLUSTER [--stores N]"
        )
    if directory and bump_revision:
        raise UsageError("--bump-revision is for a backup of nokv etcd", hint="restore that with --workdir")
    if backup_id is not None and (source or history):
        raise UsageError("--backup excludes --source and --history")

    # 2. Check the destination. A new cluster begins as a restored directory, which becomes its first store. An
    #    interrupted attempt has left nothing but that directory's partial copy.
    destination = str(workdir or directory)
    data_dir = workdir or os.path.join(destination, "store-1")
    is_resumed = bool(directory) and os.path.isdir(destination) and set(os.listdir(destination)) <= {"store-1.partial"}
    if if_missing and (why := _reason_to_skip(repository, destination, source, is_cluster=bool(directory))):
        text = f"nothing was restored: {why}"
        emit("backup-restore", {"restored": False, "workdir": data_dir}, output, lambda _: text)
        return
    if directory and not is_resumed:
        check_free(directory, OsFiles())

    # 3. Find the backup, and the changes after it, that lead to the requested state.
    catalog = read_catalog(repository)
    if backup_id is not None and timestamp and catalog.keep_s(backup_id) is None:
        raise UsageError("--backup excludes --at, unless a follower has made that backup")
    point = locate(repository, catalog, backup_id, source, timestamp, history)
    if directory:
        if point.backup.source == "etcd":
            raise UsageError("this is a backup of nokv etcd", hint="restore it with --workdir, and run nokv etcd there")
        if point.backup.private and not os.path.lexists(directory):
            from nokv.env.whole import make_private_directory

            make_private_directory(directory)

    # 4. Restore it.
    with ProgressLine() as line:
        options = _reporting(line, "reading")
        restore_point(repository, point, data_dir, bump_revision=bump_revision, stages=line.update, **options)
    payload = {**_row(point.backup), "workdir": data_dir, "restored": True, "data_ms": point.data_ms}
    text = f"{destination} holds backup {payload['id']}"
    if point.links:
        payload["digest"] = ""  # The backup's digest does not cover the changes that were applied to it.
        text += f" and its changes up to {format_time(point.data_ms)}"

    # 5. Promote the directory, if a cluster was asked for.
    if directory:
        from nokv.cli.commands.directory.migrate_guide import grow

        grown = grow(data_dir, directory, stores=stores or 3, meta_roots=int(meta_roots or 3))
        payload |= {"directory": directory, "coordinators": grown.coordinator_addresses}
        text += f"\nstop it:  nokv cluster down --db {quoted(directory)}"
    emit("backup-restore", payload, output, lambda _: text)


def _reason_to_skip(repository: Storage, destination: str, source: str | None, *, is_cluster: bool) -> str | None:
    """Return why --if-missing has nothing to do. A repository that is missing, locked or damaged is not empty."""
    from nokv.backup.catalog import read_catalog

    if is_cluster and _holds_cluster(destination):
        return f"{destination} holds a cluster"
    if not is_cluster and _holds_database(destination):
        return f"{destination} holds a database"
    try:
        catalog = read_catalog(repository)
    except NotFound as error:
        raise NotFound(str(error), hint="check that it is mounted; create it if this is the first start") from None
    if not (catalog.backups or catalog.damaged or catalog.archived):
        return f"{repository.name} holds no backup"
    if source is not None and not catalog.may_have(source):
        return (
            f"{repository.name} holds no backup of {source}, only of {', '.join(catalog.sources(catalog.committed()))}"
        )
    return None


def _holds_database(folder: str) -> bool:
    """Return True if a folder has a database. Without CURRENT, its files are the remains of one, or half a restore."""
    from nokv.engine.directory.contents import holds_database
    from nokv.engine.manifest.log import CURRENT
    from nokv.env.files import OsFiles

    return os.path.exists(os.path.join(folder, CURRENT)) and holds_database(OsFiles(), folder)


def _holds_cluster(folder: str) -> bool:
    """Return True if a folder describes a local cluster, of which at least one store still has its database."""
    from nokv.local.cluster import LocalCluster

    if not os.path.exists(os.path.join(folder, "cluster.json")):
        return False
    return any(_holds_database(store.workdir) for store in LocalCluster.load(folder).role("store"))


@click.command()
@repository_argument
@keep_option("--keep-last", help="Keep the N newest backups.")
@keep_option("--keep-daily", help="Keep the newest backup of each of N days.")
@keep_option("--keep-weekly", help="Keep the newest backup of each of N weeks.")
@keep_option("--keep-monthly", help="Keep the newest backup of each of N months.")
@click.option("--backup", "remove", multiple=True, metavar="ID", help="Remove this backup (repeatable).")
@source_option
@history_option(help="Give up this history. The past that it shares with another one stays.")
@click.option("--dry-run", is_flag=True, help="Print what would be removed without removing it.")
@output_option
def prune(repository: Storage, dry_run: bool, output: str, **options: Any) -> None:
    """Remove the backups in REPOSITORY that no --keep option selects. The options apply to each source separately.

    A history with writes that no other one has keeps its own backups. The command is safe while a backup is
    running, and may be interrupted at any time. It leaves what `nokv backup follow --keep` has asked to keep.
    """
    from nokv.backup.prune import prune as remove_old

    payload = {**asdict(remove_old(repository, dry_run=dry_run, **options)), "dry_run": dry_run}
    lines = [f"keep    {name}" for name in payload["kept"]] + [f"remove  {name}" for name in payload["removed"]]
    if payload["shared"]:
        lines.append(f"kept {counted(len(payload['shared']), 'backup')} of that history as the past of another one")
    if payload["deferred"]:
        lines.append("a backup is running or being copied, so the next prune frees the space")
    else:
        lines.append(f"{'would free' if dry_run else 'freed'} {size_text(payload['freed_bytes'])}")
    emit("backup-prune", payload, output, lambda _: "\n".join(lines))


@click.command()
@repository_argument
def metrics(repository: Storage) -> None:
    """Print the time of each source's newest backup in REPOSITORY, for the textfile collector of node_exporter."""
    from prometheus_client import CollectorRegistry, Gauge, generate_latest

    from nokv.backup.catalog import freshness

    registry = CollectorRegistry()
    text = "Unix time of the data in the newest complete backup."
    gauge = Gauge("nokv_backup_newest_timestamp_seconds", text, ["source"], registry=registry)
    latest = freshness(repository)
    for name, data_ms in latest.newest_ms.items():
        gauge.labels(name).set(data_ms / 1000)
    if latest.chains:
        text = "Unix time up to which a follower has stored all changes."
        gauge = Gauge("nokv_backup_followed_timestamp_seconds", text, ["source"], registry=registry)
        for name, chain in latest.chains.items():
            gauge.labels(name).set(physical_ms(chain.until) / 1000)
    click.echo(generate_latest(registry).decode(), nl=False)


@click.command()
@click.argument("file", type=click.Path())
@output_option
def keygen(file: str, output: str) -> None:
    """Write a new key for --key-file to FILE.

    Nobody can recover a lost key, or restore the backups without it. Keep a copy away from this machine.
    """
    from nokv.backup.encryption import make_key_file

    make_key_file(file)
    warning = "Nobody can recover this key, or restore the backups without it. Keep a copy away from this machine."
    emit("backup-keygen", {"key_file": file, "warning": warning}, output, lambda _: f"wrote {file}\n{warning}")


@click.command()
@repository_argument
@click.option("--new-key-file", type=click.Path(), metavar="FILE", required=True, help="The key to use from now on.")
@output_option
def rekey(repository: Storage, new_key_file: str, output: str) -> None:
    """Make another key unlock REPOSITORY, instead of the one in --key-file. This replaces one small object.

    The data is not encrypted again. If the old key has leaked together with the repository, begin a new repository.
    """
    from nokv.backup.encryption import EncryptedStorage, read_key_file

    if not isinstance(repository, EncryptedStorage):
        raise UsageError("rekey needs the present key", hint="give it with --key-file")
    repository.change_key(read_key_file(new_key_file))
    text = f"only {new_key_file} unlocks {repository.name} now"
    emit("backup-rekey", {"key_file": new_key_file}, output, lambda _: text)


@click.command()
@target_options
@at_option
@output_option
def digest(target: Target, timestamp: int | None, output: str) -> None:
    """Print a checksum of the keys and values of all families, or of the one that --family names.

    Equal contents have equal digests, in a directory and in a cluster.
    """
    from nokv.backup.transfer.bulk import pages_of
    from nokv.backup.transfer.digest import ContentDigest

    content = ContentDigest()
    if timestamp is not None and target.workdir is not None:
        raise UsageError("--at is for a cluster")
    with open_target(target, write=False, timeout_s=30.0, at=timestamp or 0) as db, ProgressLine() as line:
        families = {"plain": db}
        if target.family is None:
            families |= {name: db.family(name) for name in db.families()}
        total = sum(rows.estimate_bytes() for rows in families.values()) if line.shown else 0
        for name, rows in families.items():
            for page in pages_of(rows.pairs()):
                content.add(page, name)
                line.update("reading", content.bytes, total)
    payload = {"digest": content.digest, "keys": content.keys, "bytes": content.bytes}
    emit("digest", payload, output, lambda _: f"{content.digest}  {counted(content.keys, 'key')}")

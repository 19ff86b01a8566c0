"""`nokv backup create | mark | list | verify | restore | prune | metrics`, and `nokv digest`."""

from __future__ import annotations

import os
from dataclasses import asdict
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from nokv.cli.main import LazyGroup
from nokv.cli.output import counted, emit, note, output_option, quoted, size_text, table
from nokv.cli.progress import ProgressLine
from nokv.cli.target import (
    Target,
    at_option,
    cluster_options,
    current_tls_dir,
    familyless_options,
    open_target,
    target_options,
)
from nokv.errors import UsageError

if TYPE_CHECKING:
    from nokv.backup.listing import Backup

__all__ = ["backup", "create", "digest", "list_", "mark", "metrics", "prune", "restore", "verify"]

COMMANDS = {
    "create": (".data.backup:create", "Back up a directory or a running cluster."),
    "mark": (".data.backup:mark", "Pin a cluster's current state for ten minutes, for --at."),
    "list": (".data.backup:list_", "List the backups in a repository."),
    "verify": (".data.backup:verify", "Read backups and verify their checksums."),
    "restore": (".data.backup:restore", "Restore a backup into a new directory or cluster."),
    "prune": (".data.backup:prune", "Remove old backups."),
    "metrics": (".data.backup:metrics", "Print the time of the newest backups for Prometheus."),
}

repository_argument = click.argument("repository", type=click.Path())
source_option = click.option(
    "--source", metavar="NAME", help="Select the backups of this database. `nokv backup list` shows the names."
)
id_option = click.option(
    "--backup", "backup_id", metavar="ID", help="Select this backup. `nokv backup list` shows the ids."
)


@click.group(cls=LazyGroup, lazy=COMMANDS)
def backup() -> None:
    """Create and manage backups. A repository is a directory, or s3://, gs:// or az://BUCKET/PATH."""


def _reporting(line: ProgressLine, label: str) -> dict[str, Any]:
    """Return the arguments `say` and `progress`: a bar on a terminal, and a line for each file elsewhere."""
    if not line.shown:
        return {"say": note}

    def say(text: str) -> None:
        if not text.endswith(" bytes"):  # the bar replaces the lines about single files
            line.say(text)

    return {"say": say, "progress": partial(line.update, label)}


@click.command()
@repository_argument
@familyless_options
@at_option
@click.option(
    "--scratch", type=click.Path(), help="Directory for the temporary copy of an etcd member's data.  [default: TMPDIR]"
)
@click.option("--full", is_flag=True, help="Store all rows, and share nothing with earlier backups.")
@click.option(
    "--must-exist", is_flag=True, help="Refuse a repository that holds no backup yet, such as an unmounted disk."
)
@click.option(
    "--source",
    metavar="NAME",
    help="The name of this database in the repository.  [default: HOST:PATH, or the cluster's id]",
)
@output_option
def create(
    repository: str,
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

    if target.family is not None:
        raise UsageError("a backup holds all families", hint="leave --family out")
    if timestamp is not None and target.workdir is not None:
        raise UsageError("--at is for a cluster")
    with ProgressLine() as line:
        options = _reporting(line, "backing up") | {"full": full, "source": source, "must_exist": must_exist}
        if target.workdir is None:
            done = create_from_cluster(
                target.coordinators, repository, at=timestamp or 0, tls_dir=current_tls_dir(), **options
            )
        else:
            done = create_from_open_directory(target.workdir, repository, scratch=scratch, **options)
    payload = {**_row(done.backup), "copied_files": done.copied_files, "copied_bytes": done.copied_bytes}
    emit("backup-create", payload, output, _created_text)


def _row(found: Backup) -> dict[str, Any]:
    names = ("id", "created_ms", "source", "timestamp", "digest", "keys", "bytes", "name", "data_ms", "new_bytes")
    return {**{name: getattr(found, name) for name in names}, "files": len(found.files)}


def _created_text(p: dict[str, Any]) -> str:
    text = f"backup {p['id']}: {counted(p['files'], 'file')}, {p['copied_files']} of them new"
    if p["digest"]:
        text += f"\ntimestamp  {p['timestamp']}\nkeys       {p['keys']}\ndigest     {p['digest']}"
    return text


@click.command()
@cluster_options
@output_option
def mark(coordinators: list[str], output: str) -> None:
    """Print the cluster's current timestamp, and keep the data as of that time for ten minutes. Nothing is copied.

    Run this before a risky change. `backup create`, `migrate collapse` and `digest` accept the timestamp as --at.
    """
    from nokv.backup.mark import mark as keep

    emit(
        "backup-mark",
        {"timestamp": keep(coordinators, tls_dir=current_tls_dir())},
        output,
        lambda p: str(p["timestamp"]),
    )


@click.command("list")
@repository_argument
@output_option
def list_(repository: str, output: str) -> None:
    """List the complete backups in REPOSITORY, oldest first, and then any that are damaged or unfinished."""
    from nokv.backup.catalog import read_catalog
    from nokv.backup.repository import open_storage

    catalog = read_catalog(open_storage(repository))
    payload = {"backups": [_row(found) for found in catalog.backups], "not_whole": catalog.not_whole()}

    def cells(b: dict[str, Any]) -> list[str]:
        when = datetime.fromtimestamp(b["data_ms"] // 1000).astimezone().isoformat()
        keys = f"{b['keys']:,}" if b["name"] or b["digest"] else "?"
        name = b["name"] or f"unknown {b['source']}"
        return [b["id"], name, when, keys, size_text(b["bytes"]), size_text(b["new_bytes"])]

    def human(p: dict[str, Any]) -> str:
        rows = [cells(b) for b in p["backups"]]
        text = table(["backup", "source", "time", "keys", "size", "new"], rows) if rows else "no whole backup"
        return text + "".join(f"\nnot whole: {name}: {why}" for name, why in p["not_whole"].items())

    emit("backup-list", payload, output, human)


@click.command()
@repository_argument
@id_option
@output_option
def verify(repository: str, backup_id: str | None, output: str) -> int:
    """Read every byte of all backups in REPOSITORY, or of one, and verify the checksums.

    The exit code is 6 if a backup is damaged, 3 if there is none, and 4 if all are archived.
    """
    from nokv.backup.restore import verify as read_all

    with ProgressLine() as line:
        payload = asdict(read_all(repository, backup_id, progress=partial(line.update, "verifying")))

    def human(p: dict[str, Any]) -> str:
        lines = [f"whole      {name}" for name in p["whole"]]
        lines += [f"damaged    {name}: {why}" for name, why in p["damaged"].items()]
        lines += [f"not whole  {name}: {why}" for name, why in p["cut_off"].items()]
        lines += [f"archived   {name}: {why}" for name, why in p["archived"].items()]
        if p["damaged"]:
            lines.append("next       make a new backup with --full, then: nokv backup prune REPOSITORY --backup ID")
        return "\n".join(lines) or "no backup"

    emit("backup-verify", payload, output, human)
    return 6 if payload["damaged"] else 4 if payload["archived"] and not payload["whole"] else 0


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
@at_option
@click.option(
    "--bump-revision",
    type=click.IntRange(0, 1 << 62),
    default=0,
    metavar="N",
    help="For a backup of nokv etcd: raise the revision by N, and mark all earlier ones as compacted.",
)
@output_option
def restore(
    repository: str,
    workdir: str | None,
    directory: str | None,
    stores: int | None,
    meta_roots: str | None,
    backup_id: str | None,
    source: str | None,
    timestamp: int | None,
    bump_revision: int,
    output: str,
) -> None:
    """Restore the newest complete backup in REPOSITORY into a new directory or a new local cluster of any size.

    With --at, restore the newest backup whose data is not later than that time. Existing files are never overwritten.
    For a cluster on several machines, restore a directory and then promote it.
    """
    from nokv.backup.building import check_free
    from nokv.backup.catalog import choose, read_catalog
    from nokv.backup.repository import open_storage
    from nokv.backup.restore import restore as read_back
    from nokv.env.files import OsFiles

    if bool(workdir) == bool(directory) or (workdir and (stores or meta_roots)):
        raise UsageError(
            "restore needs exactly one destination", hint="--workdir NEW_DIRECTORY, or --dir NEW_CLUSTER [--stores N]"
        )
    if directory and bump_revision:
        raise UsageError("--bump-revision is for a backup of nokv etcd", hint="restore that with --workdir")
    if backup_id is not None and (timestamp or source):
        raise UsageError("--backup excludes --at and --source")
    first = workdir or os.path.join(str(directory), "store-1")
    if directory and not (os.path.isdir(directory) and set(os.listdir(directory)) <= {"store-1.partial"}):
        check_free(directory, OsFiles())
    storage = open_storage(repository)
    if directory:
        chosen = choose(read_catalog(storage), storage.name, backup_id, source, timestamp)
        if chosen.source == "etcd":
            raise UsageError("this is a backup of nokv etcd", hint="restore it with --workdir, and run nokv etcd there")
        if chosen.private and not os.path.lexists(directory):
            from nokv.env.whole import make_private_directory

            make_private_directory(directory)
    with ProgressLine() as line:
        options = _reporting(line, "reading") | {"stages": line.update}
        restored = read_back(
            storage, first, backup_id, source=source, at=timestamp, bump_revision=bump_revision, **options
        )
    payload = {**_row(restored), "workdir": first}
    text = f"{workdir or directory} holds backup {payload['id']}"
    if directory:
        from nokv.cli.commands.directory.migrate_guide import grow

        grown = grow(first, directory, stores=stores or 3, meta_roots=int(meta_roots or 3))
        payload |= {"directory": directory, "coordinators": grown.coordinator_addresses}
        text += f"\nstop it:  nokv cluster down --db {quoted(directory)}"
    emit("backup-restore", payload, output, lambda _: text)


@click.command()
@repository_argument
@click.option("--keep-last", type=click.IntRange(0), default=0, metavar="N", help="Keep the N newest backups.")
@click.option(
    "--keep-daily", type=click.IntRange(0), default=0, metavar="N", help="Keep the newest backup of each of N days."
)
@click.option(
    "--keep-weekly", type=click.IntRange(0), default=0, metavar="N", help="Keep the newest backup of each of N weeks."
)
@click.option(
    "--keep-monthly", type=click.IntRange(0), default=0, metavar="N", help="Keep the newest backup of each of N months."
)
@click.option("--backup", "remove", multiple=True, metavar="ID", help="Remove this backup (repeatable).")
@source_option
@click.option("--dry-run", is_flag=True, help="Print what would be removed without removing it.")
@output_option
def prune(repository: str, dry_run: bool, output: str, **options: Any) -> None:
    """Remove the backups in REPOSITORY that no --keep option selects. The options apply to each source separately.

    The command is safe while a backup is running, and may be interrupted at any time.
    """
    from nokv.backup.prune import prune as remove_old

    def human(p: dict[str, Any]) -> str:
        lines = [f"keep    {name}" for name in p["kept"]] + [f"remove  {name}" for name in p["removed"]]
        if p["deferred"]:
            return "\n".join([*lines, "a backup is running or being copied, so the next prune frees the space"])
        return "\n".join([*lines, f"{'would free' if dry_run else 'freed'} {size_text(p['freed_bytes'])}"])

    emit(
        "backup-prune",
        {**asdict(remove_old(repository, dry_run=dry_run, **options)), "dry_run": dry_run},
        output,
        human,
    )


@click.command()
@repository_argument
def metrics(repository: str) -> None:
    """Print the time of each source's newest backup in REPOSITORY, for the textfile collector of node_exporter."""
    from prometheus_client import CollectorRegistry, Gauge, generate_latest

    from nokv.backup.catalog import newest

    registry = CollectorRegistry()
    text = "Unix time of the data in the newest complete backup."
    gauge = Gauge("nokv_backup_newest_timestamp_seconds", text, ["source"], registry=registry)
    for name, data_ms in newest(repository).items():
        gauge.labels(name).set(data_ms / 1000)
    click.echo(generate_latest(registry).decode(), nl=False)


@click.command()
@target_options
@at_option
@output_option
def digest(target: Target, timestamp: int | None, output: str) -> None:
    """Print a checksum of the keys and values of all families, or of the one that --family names.

    Equal contents have equal digests, in a directory and in a cluster.
    """
    from nokv.transfer.bulk import pages_of
    from nokv.transfer.digest import ContentDigest

    found = ContentDigest()
    if timestamp is not None and target.workdir is not None:
        raise UsageError("--at is for a cluster")
    with open_target(target, write=False, timeout_s=30.0, at=timestamp or 0) as db, ProgressLine() as line:
        families = {"plain": db} | {name: db.family(name) for name in (db.families() if target.family is None else [])}
        total = sum(rows.estimate_bytes() for rows in families.values()) if line.shown else 0
        for name, rows in families.items():
            for page in pages_of(rows.pairs()):
                found.add(page, name)
                line.update("reading", found.bytes, total)
    payload = {"digest": found.digest, "keys": found.keys, "bytes": found.bytes}
    emit("digest", payload, output, lambda _: f"{found.digest}  {counted(found.keys, 'key')}")

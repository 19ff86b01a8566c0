"""`nokv backup create | mark | list | verify | restore`, and `nokv digest`."""

from __future__ import annotations

import os
import shlex
from datetime import datetime
from typing import TYPE_CHECKING, Any

import click

from nokv.cli.main import LazyGroup
from nokv.cli.output import counted, emit, note, output_option, quoted, table
from nokv.cli.region import cluster_options
from nokv.cli.target import Target, at_option, current_tls_dir, open_target, target_options
from nokv.errors import Locked, ModeError, NotFound, UsageError

if TYPE_CHECKING:
    from nokv.backup.create import Created

__all__ = ["backup", "create", "digest", "list_", "mark", "restore", "verify"]

COMMANDS = {
    "create": ("nokv.cli.backup:create", "Copy a directory or a running cluster to a place."),
    "mark": ("nokv.cli.backup:mark", "Keep this moment of a cluster for ten minutes, for --at."),
    "list": ("nokv.cli.backup:list_", "The backups of a place."),
    "verify": ("nokv.cli.backup:verify", "Read every byte of them."),
    "restore": ("nokv.cli.backup:restore", "Make a new directory or a new cluster of one."),
}

place_argument = click.argument("place", type=click.Path())
id_option = click.option("--backup", "backup_id", metavar="ID", help="Which one; `nokv backup list` names them.")


@click.group(cls=LazyGroup, lazy=COMMANDS)
def backup() -> None:
    """Copies of a directory or of a running cluster, in a folder that may be a mounted bucket."""


@click.command()
@place_argument
@target_options
@at_option
@click.option("--scratch", type=click.Path(), help="A local folder with room for all data.  [default: TMPDIR]")
@click.option("--full", is_flag=True, help="Copy every file; use none of an earlier backup.")
@output_option
def create(place: str, full: bool, target: Target, timestamp: int | None, scratch: str | None, output: str) -> None:
    """Copy a directory, or one moment of a running cluster, to PLACE.

    Only tables go to PLACE that no earlier backup there has. A backup that is cut off does not count.
    """
    from nokv.backup.create import create_from_cluster

    if target.family is not None:
        raise UsageError("a backup holds all families", hint="leave --family out")
    if timestamp is not None and target.workdir is not None:
        raise UsageError("--at is for a cluster")
    if target.workdir is None:
        done = create_from_cluster(
            target.coordinators,
            place,
            at=timestamp or 0,
            scratch=scratch,
            full=full,
            tls_dir=current_tls_dir(),
            say=note,
        )
    else:
        done = _from_directory(target.workdir, place, scratch, full)
    payload = {**_row(done.backup), "copied_files": done.copied_files, "copied_bytes": done.copied_bytes}
    emit("backup-create", payload, output, _created_text)


def _from_directory(workdir: str, place: str, scratch: str | None, full: bool) -> Created:
    from nokv.backup.create import create_from_database, create_from_open_directory
    from nokv.gateway.directory import open_directory

    try:
        db = open_directory(workdir, write=True, join=True)
    except Locked:
        note("another program has it open: all rows are read")
        return create_from_open_directory(workdir, place, scratch=scratch, full=full, say=note)
    except ModeError as error:
        hint = f"back up its cluster: nokv backup create {shlex.quote(place)} --coordinator HOST:PORT"
        raise ModeError(str(error), mode=error.mode, hint=hint) from None
    with db:
        return create_from_database(db, place, full=full, say=note)


def _row(found: Any) -> dict[str, Any]:
    names = ("id", "created_ms", "source", "timestamp", "digest", "keys", "bytes")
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
    """Print the timestamp of this moment, which the cluster then keeps for ten minutes. Nothing is copied.

    Do it before a risky change. `backup create`, `migrate collapse` and `digest` take the timestamp as --at.
    """
    from nokv.backup.mark import mark as keep

    emit(
        "backup-mark",
        {"timestamp": keep(coordinators, tls_dir=current_tls_dir())},
        output,
        lambda p: str(p["timestamp"]),
    )


@click.command("list")
@place_argument
@output_option
def list_(place: str, output: str) -> None:
    """The whole backups in PLACE, the oldest first, and folders that are none."""
    from nokv.backup.place import read_place

    whole, others = read_place(place)
    payload = {"backups": [_row(found) for found in whole], "not_whole": others}

    def human(p: dict[str, Any]) -> str:
        rows = [(b["id"], b["source"], b["files"], b["bytes"]) for b in p["backups"]]
        text = table(["backup", "of a", "files", "bytes"], rows) if rows else "no whole backup"
        return text + "".join(f"\nnot whole: {name}: {why}" for name, why in p["not_whole"].items())

    emit("backup-list", payload, output, human)


@click.command()
@place_argument
@id_option
@output_option
def verify(place: str, backup_id: str | None, output: str) -> int:
    """Read every byte of all backups in PLACE, or of one. Exit code 6 if one is damaged."""
    from dataclasses import asdict

    from nokv.backup.restore import verify as read_all

    payload = asdict(read_all(place, backup_id))

    def human(p: dict[str, Any]) -> str:
        lines = [f"whole      {name}" for name in p["whole"]]
        lines += [f"damaged    {name}: {why}" for name, why in p["damaged"].items()]
        lines += [f"not whole  {name}: {why}" for name, why in p["cut_off"].items()]
        if p["damaged"]:
            lines.append("next       make a backup with --full: any other would use the damaged files again")
        return "\n".join(lines) or "no backup"

    emit("backup-verify", payload, output, human)
    return 6 if payload["damaged"] else 0


@click.command()
@place_argument
@click.option("--workdir", type=click.Path(), help="Make this standalone directory.")
@click.option(
    "--dir", "directory", type=click.Path(), help="Or start a new cluster on this machine, in this directory."
)
@click.option("--stores", type=click.IntRange(1, 64), help="Of that cluster.  [default: 3]")
@click.option("--meta-roots", type=click.Choice(["1", "3", "5"]), help="Of that cluster.  [default: 3]")
@id_option
@click.option("--at", "moment", metavar="TIME", help="The newest backup up to a timestamp, or up to 2026-03-01T14:30.")
@output_option
def restore(
    place: str,
    workdir: str | None,
    directory: str | None,
    stores: int | None,
    meta_roots: str | None,
    backup_id: str | None,
    moment: str | None,
    output: str,
) -> None:
    """Make a standalone directory, or a running cluster of any size, of the newest whole backup in PLACE.

    Nothing that exists is overwritten. For a cluster on several machines, restore a directory and promote it.
    """
    from nokv.backup.building import check_free
    from nokv.backup.restore import restore as read_back
    from nokv.env.files import OsFiles

    if bool(workdir) == bool(directory) or (workdir and (stores or meta_roots)):
        raise UsageError("restore into what?", hint="--workdir NEW_DIRECTORY, or --dir NEW_CLUSTER [--stores N]")
    if moment is not None:
        if backup_id is not None:
            raise UsageError("--at and --backup exclude each other")
        backup_id = _newest_until(place, moment)
    first = workdir or os.path.join(str(directory), "store-1")
    if directory and not (os.path.isdir(directory) and set(os.listdir(directory)) <= {"store-1.partial"}):
        check_free(directory, OsFiles())
    payload = {**_row(read_back(place, first, backup_id, say=note)), "workdir": first}
    text = f"{workdir or directory} holds backup {payload['id']}"
    if directory:
        from nokv.local.growth import grow

        grown = grow(
            first,
            directory,
            stores=stores or 3,
            replicas=min(stores or 3, 3),
            meta_roots=int(meta_roots or 3),
            say=note,
        )
        payload |= {"directory": directory, "coordinators": grown.coordinator_addresses}
        text += f"\nstop it:  nokv cluster down --dir {quoted(directory)}"
    emit("backup-restore", payload, output, lambda _: text)


def _newest_until(place: str, moment: str) -> str:
    """By the moment that a backup shows, which may be before it was made. A time without a zone is local."""
    from nokv.backup.place import read_place

    try:
        last = (
            int(moment) if moment.isdigit() else (int(datetime.fromisoformat(moment).timestamp() * 1000) + 1 << 18) - 1
        )
    except ValueError:
        raise UsageError(
            f"--at {moment!r} is not a time", hint="a timestamp, or for example 2026-03-01T14:30"
        ) from None
    shown = [(found.timestamp or found.created_ms << 18, found.id) for found in read_place(place)[0]]
    early = [one for one in shown if one[0] <= last]
    if not early:
        raise NotFound(f"no backup in {place} is as old as {moment}", hint=f"nokv backup list {quoted(place)}")
    return max(early)[1]


@click.command()
@target_options
@at_option
@output_option
def digest(target: Target, timestamp: int | None, output: str) -> None:
    """One number for all keys and values: equal contents have equal digests, in a directory and in a cluster."""
    from nokv.gateway.digest import ContentDigest

    found = ContentDigest()
    if timestamp is not None:
        if target.workdir is not None:
            raise UsageError("--at is for a cluster")
        from nokv import connect

        with connect(target.coordinators, tls_dir=current_tls_dir()) as client:
            found.add_all(client.at(timestamp).scan())
    else:
        with open_target(target, write=False, timeout_s=30.0) as db:
            found.add_all(db.scan())
    payload = {"digest": found.digest, "keys": found.keys, "bytes": found.bytes}
    emit("digest", payload, output, lambda p: f"{p['digest']}  {counted(p['keys'], 'key')}")

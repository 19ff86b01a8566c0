"""`nokv backup create | list | verify | restore`, and `nokv digest`."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, Any

import click

from nokv.cli.main import LazyGroup
from nokv.cli.output import counted, emit, note, output_option, table
from nokv.cli.target import Target, at_option, current_tls_dir, open_target, target_options
from nokv.errors import Locked, ModeError, UsageError

if TYPE_CHECKING:
    from nokv.backup.create import Created

__all__ = ["backup", "create", "digest", "list_", "restore", "verify"]

COMMANDS = {
    "create": ("nokv.cli.backup:create", "Copy a directory or a running cluster to a place."),
    "list": ("nokv.cli.backup:list_", "The backups of a place."),
    "verify": ("nokv.cli.backup:verify", "Read every byte of them."),
    "restore": ("nokv.cli.backup:restore", "Make a new directory of one."),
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
@output_option
def create(place: str, target: Target, timestamp: int | None, scratch: str | None, output: str) -> None:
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
            target.coordinators, place, at=timestamp or 0, scratch=scratch, tls_dir=current_tls_dir(), say=note
        )
    else:
        done = _from_directory(target.workdir, place, scratch)
    payload = {**_row(done.backup), "copied_files": done.copied_files, "copied_bytes": done.copied_bytes}
    emit("backup-create", payload, output, _created_text)


def _from_directory(workdir: str, place: str, scratch: str | None) -> Created:
    from nokv.backup.create import create_from_database, create_from_open_directory
    from nokv.gateway.directory import open_directory

    try:
        db = open_directory(workdir, write=True, join=True)
    except Locked:
        note("another program has it open: all rows are read")
        return create_from_open_directory(workdir, place, scratch=scratch, say=note)
    except ModeError as error:
        hint = f"back up its cluster: nokv backup create {shlex.quote(place)} --coordinator HOST:PORT"
        raise ModeError(str(error), mode=error.mode, hint=hint) from None
    with db:
        return create_from_database(db, place, say=note)


def _row(found: Any) -> dict[str, Any]:
    names = ("id", "created_ms", "source", "timestamp", "digest", "keys", "bytes")
    return {**{name: getattr(found, name) for name in names}, "files": len(found.files)}


def _created_text(p: dict[str, Any]) -> str:
    text = f"backup {p['id']}: {counted(p['files'], 'file')}, {p['copied_files']} of them new"
    if p["digest"]:
        text += f"\ntimestamp  {p['timestamp']}\nkeys       {p['keys']}\ndigest     {p['digest']}"
    return text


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
        return "\n".join(lines) or "no backup"

    emit("backup-verify", payload, output, human)
    return 6 if payload["damaged"] else 0


@click.command()
@place_argument
@click.option("--workdir", required=True, type=click.Path(), help="The new directory.")
@id_option
@output_option
def restore(place: str, workdir: str, backup_id: str | None, output: str) -> None:
    """Make a standalone directory of the newest whole backup in PLACE, or of --backup ID.

    `nokv migrate init` makes a new cluster of it, of any size.
    """
    from nokv.backup.restore import restore as read_back

    found = read_back(place, workdir, backup_id, say=note)
    payload = {**_row(found), "workdir": workdir}
    emit("backup-restore", payload, output, lambda p: f"{p['workdir']} holds backup {p['id']}")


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

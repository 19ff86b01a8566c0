"""`nokv migrate rollback | collapse`: turn a cluster back into a directory that `nokv.open` can open."""

import os
import shlex
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import click

from nokv.cli.commands.directory.migrate import described_cluster, failpoints, lines
from nokv.cli.confirm import ask_name, name_of
from nokv.cli.output import emit, note, output_option, quoted
from nokv.cli.progress import ProgressLine
from nokv.cli.target import at_option, coordinators_of, current_tls_dir, db_option, tls_option, workdir_option
from nokv.engine.directory.mode import PREPARING, STANDALONE, collapse_command, read_mode
from nokv.env.files import OsFiles
from nokv.errors import Locked, PreconditionFailed, Unavailable, UsageError

if TYPE_CHECKING:
    from nokv.backup.cluster import ClusterReader
    from nokv.backup.stopped_store import StoreReader

HAS_ALL_WRITES = "no other store had a vote, so this is every write that the cluster has acknowledged"
MAY_LACK_WRITES = (
    "warning: the cluster may have had newer writes, which only its other stores have. If it still runs, collapse the "
    "cluster instead."
)


@click.command()
@workdir_option
@click.option("--confirm", default="", metavar="NAME", help="Confirm in advance by giving the directory's name.")
@click.option("--dry-run", is_flag=True, help="Check whether a rollback is possible without changing anything.")
@output_option
def rollback(workdir: str, confirm: str, dry_run: bool, output: str) -> None:
    """Make a promoted directory standalone again. Its cluster state is discarded and its data is unchanged.

    Stop its store first. The command is refused, with exit code 4, if the cluster has written data, split the region or
    added replicas on other stores. In that case, use `nokv migrate collapse`.
    """
    from nokv.admin.promotion.rollback import check_rollback
    from nokv.admin.promotion.rollback import rollback as go_back

    command = f"nokv migrate rollback --db {quoted(workdir)}" + (" --dry-run" if dry_run else "")
    with _stopped(workdir, command):
        effect = check_rollback(workdir)
    if dry_run:
        payload = {"workdir": workdir, "dry_run": True, "effect": effect}
        emit("migrate-rollback", payload, output, lambda _: f"would do: {effect}")
        return
    if not effect.startswith("nothing"):  # A directory that is standalone already needs no confirmation.
        ask_name(name_of(workdir), confirm, effect)
    result = go_back(workdir, failpoints=failpoints(), say=note)
    emit("migrate-rollback", result.as_dict(), output, lambda done: lines(done, "outcome", "workdir", "mode", "next"))


@click.command()
@click.option("--workdir", required=True, type=click.Path(), help="The standalone directory to create.")
@db_option("directory", "coordinator", note="It may also be the directory of a stopped store.")
@tls_option
@at_option
@click.option(
    "--partial", is_flag=True, help="Copy a store's directory even if it lacks some of the cluster's regions."
)
@click.option("--dry-run", is_flag=True, help="Check the source and the new directory without copying anything.")
@output_option
def collapse(
    workdir: str,
    directory: str | None,
    coordinator: tuple[str, ...],
    timestamp: int | None,
    partial: bool,
    dry_run: bool,
    output: str,
) -> None:
    """Copy a consistent snapshot of a running cluster, of any size, into a new standalone directory.

    If the cluster is lost, name the directory of one of its stores instead, such as the one that was promoted. The
    command then says whether the cluster may have had newer writes. The source is never changed. An interrupted copy
    leaves nothing behind and has to start over.
    """
    from nokv.backup.building import check_free
    from nokv.backup.collapse import collapse as copy

    check_free(workdir, OsFiles())

    # 1. Open the source. The file CURRENT marks a database directory, and so a store. Only a store's copy gets a
    #    `verdict`, which says whether it may lack writes.
    fields: dict[str, object] = {"workdir": workdir}
    source: ClusterReader | StoreReader
    if directory is not None and os.path.exists(os.path.join(directory, "CURRENT")):
        source = _open_store(directory, workdir, timestamp, partial=partial)
        fields["may_lack_writes"] = source.may_lack_writes
        verdict = [MAY_LACK_WRITES if source.may_lack_writes else HAS_ALL_WRITES]
    else:
        if partial:
            raise UsageError("--partial is for the directory of a store")
        source = _open_cluster(coordinators_of(coordinator, directory), timestamp, dry_run=dry_run)
        verdict = []

    # 2. Copy it, and say what the copy may lack.
    with closing(source):
        if dry_run:
            effect = f"would copy the cluster as of {source.timestamp} into {workdir}"
            fields |= {"dry_run": True, "timestamp": source.timestamp}
            emit("migrate-collapse", fields, output, lambda _: effect)
        else:
            with ProgressLine() as line:
                copied = copy(source, workdir, say=line.say, progress=line.update if line.shown else None)
            shown = ("workdir", "timestamp", "keys", "bytes", "digest")
            emit("migrate-collapse", fields | copied.as_dict(), output, lambda result: lines(result, *shown))
        for sentence in [*source.left_out(), *verdict]:
            note(sentence)


def _open_cluster(coordinators: list[str], timestamp: int | None, *, dry_run: bool) -> ClusterReader:
    """Return a reader of a running cluster at `timestamp`, or at the present if that is None."""
    from nokv.backup.cluster import ClusterReader

    if not coordinators:
        raise UsageError(
            "no coordinator to ask", hint="--db HOST:PORT, or --db DIRECTORY of a local cluster or a store"
        )
    timeout_s = 5.0 if dry_run else 30.0
    try:
        return ClusterReader(coordinators, at=timestamp or 0, timeout_s=timeout_s, tls_dir=current_tls_dir())
    except Unavailable as error:
        error.add_note("if the cluster is lost, name the directory of one of its stores with --db")
        raise


def _open_store(directory: str, workdir: str, timestamp: int | None, *, partial: bool) -> StoreReader:
    """Return a reader of the stopped store in `directory`. `workdir` is the destination of the copy."""
    from nokv.backup.stopped_store import StoreReader

    if timestamp is not None:
        raise UsageError("--at needs a running cluster")
    if Path(workdir).resolve().is_relative_to(Path(directory).resolve()):
        raise UsageError(f"{workdir} is inside {directory}, which must not change", hint=collapse_command(directory))
    record = read_mode(directory, OsFiles())
    if record.mode == STANDALONE:
        raise PreconditionFailed(
            f"{directory} is standalone already", hint=shlex.join(["nokv", "copy", directory, workdir])
        )
    if record.mode == PREPARING:
        hint = f"make it standalone again: nokv migrate rollback --db {quoted(directory)}"
        raise PreconditionFailed(f"the promotion of {directory} has not finished", hint=hint)
    with _stopped(directory, shlex.join(["nokv", "migrate", "collapse", "--db", directory, "--workdir", workdir])):
        return StoreReader(directory, partial=partial)


@contextmanager
def _stopped(directory: str, command: str) -> Iterator[None]:
    """If the body finds the directory's store running, tell the user how to stop it before repeating `command`."""
    try:
        yield
    except Locked as error:
        hint = f"stop the process that has it open, and then run: {command}"
        if (cluster := described_cluster(directory)) is not None:
            hint = f"stop its store: nokv cluster down --db {quoted(cluster.directory)} && {command}"
        raise Locked(str(error), hint=hint) from None

"""`nokv etcd import | export`: convert between a member's directory and an etcd snapshot file."""

import os
import shlex
from contextlib import ExitStack

import click

from nokv.cli.output import emit, output_option
from nokv.errors import Locked, NotFound, PreconditionFailed, UsageError


@click.command("import")
@click.argument("file", type=click.Path(dir_okay=False))
@click.option("--workdir", "--data-dir", type=click.Path(), required=True, help="The member directory to create.")
@click.option(
    "--bump-revision",
    type=click.IntRange(0, 1 << 62),
    default=0,
    help="Increase the snapshot's revision by this amount. Needs --mark-compacted.",
)
@click.option(
    "--mark-compacted",
    is_flag=True,
    help="Mark all older revisions as compacted, so that watching clients must list again.",
)
@click.option(
    "--skip-hash-check",
    is_flag=True,
    help="Accept a file without a checksum, such as member/snap/db of a stopped etcd.",
)
@output_option
def import_(
    file: str, workdir: str, bump_revision: int, mark_compacted: bool, skip_hash_check: bool, output: str
) -> None:
    """Create a member's directory from the file that `etcdctl snapshot save` wrote.

    Keys, their history, leases, users and roles are kept. For several members, import the same file for each.

    \b
    Example:
      nokv etcd import snapshot.db --workdir data
    """
    from nokv.gateways.etcd.files.snapshot import read_snapshot
    from nokv.gateways.etcd.member.directory import load_directory
    from nokv.server.directory import private_directory

    if bump_revision and not mark_compacted:
        hint = "without it, a client that resumes a watch would keep data that the snapshot does not have"
        raise UsageError("--bump-revision needs --mark-compacted", hint=hint)
    if not os.path.isfile(file):
        raise NotFound(f"there is no ordinary file {file}", hint="etcdctl snapshot save FILE makes one")

    with open(file, "rb") as source:
        dump = read_snapshot(source, file, check_hash=not skip_hash_check)
        dump.revision += bump_revision
        if dump.revision >= 1 << 63:  # etcd's revisions are signed 64-bit integers.
            raise UsageError("--bump-revision is too large for this snapshot")
        if mark_compacted:
            dump.compacted = dump.revision
        with private_directory(workdir):
            load_directory(workdir, dump)
    text = f"imported revision {dump.revision}\nnext: nokv etcd --workdir {shlex.quote(workdir)}"
    emit("etcd-import", {"workdir": workdir, "revision": dump.revision}, output, lambda _: text)


@click.command()
@click.argument("file", type=click.Path(dir_okay=False))
@click.option("--workdir", type=click.Path(), required=True, help="The directory of a stopped member.")
@output_option
def export(file: str, workdir: str, output: str) -> None:
    """Write a stopped member's data as a file for `etcdctl snapshot restore`.

    `etcdctl snapshot save` gets the same file from a running member.

    \b
    Example:
      nokv etcd export snapshot.db --workdir data
    """
    from nokv.backup.transfer.destination import check_format
    from nokv.env.whole import replacing
    from nokv.gateways.etcd.files.snapshot import write_snapshot
    from nokv.gateways.etcd.member.directory import dump_directory

    check_format(file, ("a database file",), hint="name it .db")
    if os.path.lexists(file):
        raise PreconditionFailed(f"{file} exists already", hint="choose another name")
    folder = os.path.dirname(file) or "."
    if not os.path.isdir(folder):
        raise UsageError(f"there is no folder {folder}")

    with ExitStack() as stack:
        try:
            dump = stack.enter_context(dump_directory(workdir))
        except Locked as error:
            error.hint = f"stop the member, or ask it: etcdctl snapshot save {shlex.quote(file)}"
            raise
        with replacing(file, 0o600) as stream:  # Only the owner may read it, because it has all data and users.
            size = write_snapshot(stream, dump)
    text = f"wrote revision {dump.revision} to {file} ({size:,} bytes)"
    emit("etcd-export", {"file": file, "revision": dump.revision, "bytes": size}, output, lambda _: text)

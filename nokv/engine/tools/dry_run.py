"""Finds out what `repair` would do to a directory, by repairing a temporary view of it.

A repair reads and renames tables and value files, but never writes to them. The view therefore has symbolic links to
these, and copies of the other files.
"""

import os
import shutil
import tempfile
from collections.abc import Callable
from dataclasses import replace

from nokv.engine.directory.checks import LOCK_FILE, directory_name, typed_os_errors
from nokv.engine.directory.contents import WAL_DIRECTORY
from nokv.engine.directory.mode import MODE_FILE, STANDALONE, check_open, read_mode
from nokv.engine.manifest.log import CURRENT
from nokv.engine.tools.destroy import is_ours, locked
from nokv.engine.tools.repair import LOST, RepairReport, repair_files
from nokv.env.files import OsFiles

FIXED_NAMES = frozenset({CURRENT, LOST, WAL_DIRECTORY, LOCK_FILE, MODE_FILE})  # the view has these too


class _ViewFiles(OsFiles):
    """Reports a link as the file that it leads to, because a repair would otherwise leave the view's links alone."""

    def mode(self, path: str) -> int:
        return super().mode(os.readlink(path) if os.path.islink(path) else path)


def dry_run_repair(path: str, progress: Callable[[int, int], None] | None = None) -> RepairReport:
    """Return the report that `repair` would give now, or raise its error. Nothing in `path` is changed."""
    path, files = directory_name(path), OsFiles()

    def foreign(folder: str, names: list[str]) -> list[str]:
        """Return the user's own files, which the view leaves out."""
        return [name for name in names if folder == path and name not in FIXED_NAMES and not is_ours(name)]

    with typed_os_errors(path), locked(files, path, shared=True):
        check_open(path, STANDALONE, read_mode(path, files))
        with tempfile.TemporaryDirectory(prefix="nokv-repair-") as scratch:
            view = os.path.join(scratch, "view")
            shutil.copytree(path, view, ignore=foreign, copy_function=_link_or_copy)
            report, distrusted = repair_files(view, _ViewFiles(), progress, single_machine=True)
    notes = (*report.notes, *(f"the indexes of {family!r} would be built again" for family in distrusted))
    report = replace(report, notes=notes)
    return replace(report, path=path, problems=tuple(problem.replace(view, path) for problem in report.problems))


def _link_or_copy(source: str, target: str) -> None:
    if source.endswith((".sst", ".val")):
        os.symlink(os.path.abspath(source), target)
    else:
        shutil.copyfile(source, target)

"""The original: a checkpoint of a seed, which is kept from before its first start until its replicas are verified.

It consists of hard links, so it is made at once, and is read only when the application runs again. If the store leaves
its cluster, the original stays until the user deletes the directory, because that cluster may have been only a trial.
"""

import stat
from contextlib import suppress

import nokv
from nokv.admin.promotion.seed import open_seed
from nokv.engine.directory.mode import SEEDED
from nokv.engine.opening import open_frozen
from nokv.engine.tools.destroy import remove_database
from nokv.env.files import OsFiles, file_mode
from nokv.env.ownership import PARTIAL, in_the_way
from nokv.env.ports import Executor, Files

FOLDER = f"{PARTIAL}original"
"""The prefix shows that NoKV has made the folder. Its content is that of any other database."""


def keep_original(workdir: str, files: Files | None = None, executor: Executor | None = None) -> None:
    """Make the checkpoint of a seed that no store has served, in place of an earlier one."""
    path = f"{workdir}/{FOLDER}"
    files = files if files is not None else OsFiles()
    with open_seed(workdir, SEEDED, files, executor) as db:
        remove_original(workdir, files)
        if file_mode(files, path):
            raise in_the_way(path)
        db._write_checkpoint(path)


def has_original(workdir: str, files: Files) -> bool:
    return files.exists(f"{workdir}/{FOLDER}/CURRENT")


def open_original(workdir: str, files: Files | None = None) -> nokv.DB:
    return open_frozen(f"{workdir}/{FOLDER}", create=False, files=files)


def remove_original(workdir: str, files: Files) -> None:
    """Remove the checkpoint, or the remains of one. Files that are not a database's stay."""
    path = f"{workdir}/{FOLDER}"
    if stat.S_ISDIR(file_mode(files, path)):
        with suppress(FileNotFoundError):
            files.remove(f"{path}/CURRENT")  # first, so that the rest is never taken for a whole checkpoint
        remove_database(files, path, by_name=True)
        if not files.listdir(path):
            files.rmdir(path)

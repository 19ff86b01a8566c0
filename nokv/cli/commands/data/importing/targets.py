"""Opens the target of an import, or its stand-in for a dry run."""

import os
from contextlib import ExitStack
from typing import TYPE_CHECKING

from nokv.api.hidden import check_not_hidden
from nokv.backup.opening import require_readable
from nokv.backup.transfer.bulk import BulkRows
from nokv.backup.transfer.rows import Row
from nokv.cli.confirm import ask_name, name_of, wants_name
from nokv.cli.target import Target, open_data, open_target
from nokv.cluster.keyspace import PLAIN_NAME
from nokv.errors import NotFound

if TYPE_CHECKING:
    from nokv._ext.typed.entries import Keeper
    from nokv.api import Reader


def keeper_at(target: Target, timeout_s: float) -> Keeper | None:
    """Return the keeper of the target's family, or None if that is not declared or does not exist yet."""
    if target.family is None or target.family == PLAIN_NAME:
        return None
    check_not_hidden(target.family)
    if target.workdir is not None and not (os.path.isdir(target.workdir) and os.listdir(target.workdir)):
        return None
    from nokv.backup.transfer.declared import keeper_of

    with open_target(target._replace(family=None), write=False, timeout_s=timeout_s) as db:
        return keeper_of(db.family(target.family)) if target.family in db.families() else None


def open_destination(opened: ExitStack, target: Target, timeout_s: float, confirm: str) -> BulkRows:
    """Open or create the target, and ask for confirmation if it has keys already."""
    db = opened.enter_context(open_target(target, write=True, timeout_s=timeout_s, create_family=True, create=True))
    if wants_name(confirm) and list(db.pairs(limit=1)):
        name = name_of(target.workdir or target.directory or "cluster")
        ask_name(name, confirm, f"{name} is not empty: rows replace the values of their keys. --dry-run counts them.")
    return db


def existing_folder(workdir: str) -> str:
    """Return the nearest existing ancestor of `workdir`. Temporary files go there, on the disk meant for the data."""
    folder = os.path.dirname(os.path.abspath(workdir))
    while not os.path.isdir(folder):
        folder = os.path.dirname(folder)
    return folder


class DryRun:
    """Replaces the target in a dry run, and counts the rows that would overwrite a different value."""

    def __init__(self, opened: ExitStack, target: Target, timeout_s: float) -> None:
        self.replaced = 0
        self._db: Reader | None = None
        self._opened, self._target, self._timeout_s = opened, target, timeout_s
        if target.workdir is not None:
            require_readable(target.workdir, write=True)
            if not os.path.exists(target.workdir) or not os.listdir(target.workdir):
                return  # The import would create the database, so no row replaces anything.
        try:
            self._db = opened.enter_context(open_data(target, write=False, timeout_s=timeout_s))
        except NotFound:
            if target.family is None:  # a missing family is fine: the import would create it
                raise

    def opened_rows(self) -> BulkRows:
        """Open the target's family, which must exist, for reading."""
        return self._opened.enter_context(open_target(self._target, write=False, timeout_s=self._timeout_s))

    def put_many(self, rows: list[Row]) -> None:
        if self._db is not None:
            for key, value, _expiry_ms in rows:
                stored = self._db.get(key)
                if stored is not None and stored != value:
                    self.replaced += 1

    def sync(self) -> None:
        """Do nothing, because nothing was written."""

"""The step of both write ports for a batch that has not been held to the declarations (_ext/db/keeping.pyx)."""

from typing import Any

from nokv._ext.base.batch import WriteBatch
from nokv._ext.base.scopes import Held
from nokv.engine.claims import TaskWrite


def write_kept(db: Any, batch: WriteBatch, sync: bool | None, log: bool) -> None:
    """Check the batch, add the entries of its indexes, and write it."""
    from nokv._ext.db import keeping

    try:
        keeping.write(db, batch, sync, log)
    except Held:
        if (call := TaskWrite.current(db)) is not None:
            call.batch = batch  # Its task may write this later, when the derived entries are out of date.
        raise

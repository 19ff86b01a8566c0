"""Brings the indexes back in line with the records after a loss of data, which may have hit the two differently.

First `distrusted` makes the indexes stop answering, and then they are built again. The functions that take a store work
with any, blocking or not (driving.py).
"""

import shlex
from collections.abc import Callable
from typing import Any

from nokv.api.hidden import DECLARATIONS, RECORDS_FAMILY, declaration_key, entries_range
from nokv.api.schema.changes import revised, with_state, with_successors
from nokv.api.schema.codec import decode_declaration, encode_declaration
from nokv.api.schema.driving import listed, resolved, run
from nokv.api.schema.model import State
from nokv.api.schema.procedures import add_index, finish_work, read_declaration
from nokv.errors import Duplicate, NotFound, SchemaMismatch

type Say = Callable[[str], object]


def distrusted(data: bytes, family: str) -> bytes:
    """Return a stored declaration in which all indexes have yet to be built. Raise what `decode_declaration` raises."""
    declaration = decode_declaration(data, family)
    emptied = with_state(declaration, declaration.indexes, State.DROPPED)
    return encode_declaration(revised(with_successors(emptied, declaration.definitions())))


async def build_again(db: Any, family: str, say: Say) -> None:
    """Build the indexes of a distrusted declaration, and report the outcome. Those that the records forbid go."""
    declaration = await read_declaration(db, family)
    if declaration is None:
        return
    if family not in await resolved(db.families()):
        say(f"the family {family!r} is lost or has lost its name, but its declaration is kept")
        return
    if declaration.outdated:
        say(f"the family {family!r} is being upgraded; after that: {shlex.join(['nokv', 'check', '--family', family])}")
        return
    definitions = declaration.definitions()
    try:
        await finish_work(db, family)
    except (Duplicate, SchemaMismatch) as error:  # That has ended all builds, so find those that are possible.
        if await read_declaration(db, family) is None:
            say(f"the family {family!r} is no longer declared: {error}")
            return
        for definition in list(definitions):
            try:
                await add_index(db, family, definition)
            except (Duplicate, SchemaMismatch) as obstacle:
                definitions.remove(definition)
                say(f"the index {definition.name!r} of {family!r} on {definition} is dropped: {obstacle}")
    if definitions:
        say(f"these indexes of {family!r} were built again: {', '.join(each.name for each in definitions)}")


async def rebuild_all(db: Any, say: Say) -> None:
    """Distrust every declaration of a store that is in use, hold its writers to them again, and build the indexes."""
    try:
        hidden = await resolved(db.family(RECORDS_FAMILY))
    except NotFound:
        return
    keys = await listed(hidden.scan(prefix=DECLARATIONS, values=False))
    families = [key.removeprefix(DECLARATIONS).decode() for key in keys]

    async def distrust(family: str, *, deletes_entries: bool) -> None:
        async def step(txn: Any) -> None:
            data = await resolved(txn.get(declaration_key(family), family=hidden))
            if data is not None:
                txn.put(declaration_key(family), distrusted(data, family), family=hidden)
                if deletes_entries:
                    txn.delete_range(*entries_range(family), family=hidden)

        await run(db, step)

    # 1. Stop the answers. That needs only the region with the declarations, and others may still be unavailable.
    for family in families:
        await distrust(family, deletes_entries=False)

    # 2. A lost revision may have had indexes with the numbers that come next. So make the writers forget it first, and
    # then delete all entries. The hidden family may have lost its fence too.
    await resolved(db._announce(hidden, outlasts_readers=False))
    for family in families:
        if family in await resolved(db.families()):
            await resolved(db._announce(await resolved(db.family(family)), outlasts_readers=False))
        await distrust(family, deletes_entries=True)
        await build_again(db, family, say)

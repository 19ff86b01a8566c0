"""Opens the family on which a data command works, in its own target or in the database that the shell lends it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from itertools import islice
from typing import Any, TypeVar

from nokv.cli.host import current_host
from nokv.cli.notation import may_be_typed, parse_key
from nokv.cli.target import Target, open_data, parse_bytes
from nokv.errors import NoKVError, NotFound, NotSupported
from nokv.keyspace import FIRST_PROMOTED_ID, PLAIN, PLAIN_NAME, Keyspace
from nokv.keytext import format_key, typed_text

__all__ = ["Selection", "families_of", "is_pattern", "locate", "select"]

NAMED_MAX = 8
"""Maximum number of families that a hint names."""
_T = TypeVar("_T")


def families_of(store: Any) -> dict[str, int]:
    """Return the id of each family that programs use, by name. The plain one comes first, and the others are sorted."""
    try:
        listed = sorted(store.families().items())
    except NotSupported:  # etcd and TiKV have none
        listed = []
    found = {PLAIN_NAME: 0}
    for name, number in listed:
        # The lower ids belong to a store of a cluster, but a program may have used their names.
        if number >= FIRST_PROMOTED_ID or (number and store.mode == "standalone" and _first_keys(store.family(name))):
            found[name] = number
    return found


def is_pattern(key: bytes) -> bool:
    """Return True if `key` is text with a *, which the user may have meant as a wildcard."""
    return b"*" in key and key.decode("utf-8", "surrogateescape").isprintable()


def _first_keys(keyspace: Any) -> list[bytes]:
    return list(keyspace.scan(limit=1, values=False))


def _listed(names: list[str]) -> str:
    return ", ".join(names[:NAMED_MAX]) + (" and more" if len(names) > NAMED_MAX else "")


class _InFamily:
    """A transaction or a batch whose methods all work on one family."""

    def __init__(self, writer: Any, family: str) -> None:
        self._writer = writer
        self._family = family

    def __getattr__(self, name: str) -> Any:
        return partial(getattr(self._writer, name), family=self._family)


class Selection:
    """One family of an open store. `data` reads and writes it, within `transaction` if there is one.

    Raise NotFound, with the names that exist, if there is no such family."""

    def __init__(self, store: Any, family: str | None, transaction: Any = None) -> None:
        self.store = store
        self.family = None if family == PLAIN_NAME else family
        self._transaction = transaction
        try:
            self._committed = store if self.family is None else store.family(family)
        except NotFound as error:
            raise NotFound(str(error), hint=f"the families are {_listed(list(families_of(store)))}") from None
        self.data = self._committed if transaction is None else self.within(transaction)

    def within(self, writer: Any) -> Any:
        """Return this family as a transaction or a batch sees it."""
        return writer if self.family is None else _InFamily(writer, self.family)

    def key(self, text: str, what: str = "key", *, warns: bool = False) -> bytes:
        """Parse an argument that names a key. What this reads cannot make the transaction conflict."""
        return parse_key(text, self._committed, self.family, what, warns=warns)

    def run(self, change: Callable[[Any], _T]) -> _T:
        """Call `change` with this family in the open transaction, or else in one of its own."""
        if self._transaction is not None:
            return change(self.data)
        result: _T = self.store.run(lambda transaction: change(self.within(transaction)))
        return result

    def delete(self, keys: list[bytes]) -> None:
        """Delete the keys atomically."""
        needs_batch = self._transaction is None and len(keys) > 1
        with self.store.write_batch() if needs_batch else nullcontext() as batch:
            for key in keys:
                (self.within(batch) if needs_batch else self.data).delete(key)

    def hint(self, key: bytes, command: str = "keys") -> str:
        """Return the likely reason why `command` has found nothing for a key or a prefix, or an empty string."""
        if is_pattern(key):
            prefix = key.rstrip(b"*")
            if command != "keys" and prefix and b"*" not in prefix:
                return f"* is not a wildcard here; for all keys with this prefix: {command} {format_key(prefix)}"
            return "* is not a wildcard here; the command `keys` matches patterns"
        try:
            first = _first_keys(self._committed)
            if key and first and typed_text(first[0]) and not typed_text(key):
                return f"keys here are written like {format_key(first[0], limit=60)}"
            if first and self.family is not None:
                return ""
            others = (name for name in families_of(self.store) if name != (self.family or PLAIN_NAME))
            filled = list(islice((name for name in others if _first_keys(self.store.family(name))), NAMED_MAX + 1))
        except NoKVError:  # The command has its answer, which a failure in another region must not replace.
            return ""
        choose = "--family NAME" if current_host() is None else "`use NAME`"
        return f"other families have data: {_listed(filled)}; select one with {choose}" if filled else ""


@contextmanager
def select(target: Target, *, write: bool, timeout_s: float) -> Iterator[Selection]:
    """Yield the target's family. The store is closed afterwards, unless it belongs to the shell."""
    host = current_host()
    if host is not None and host.store is not None:
        yield Selection(host.store, target.family, host.transaction)
        return
    with open_data(Target(target.workdir, target.coordinators), write=write, timeout_s=timeout_s) as store:
        yield Selection(store, target.family)


def locate(target: Target, text: str, *, timeout_s: float = 10.0) -> tuple[Keyspace, bytes]:
    """Return the keyspace of the target's family, and the key that `text` names. Plain text needs no connection."""
    if target.family in (None, PLAIN_NAME) and not may_be_typed(text, None):
        return PLAIN, parse_bytes(text, "key")
    with select(target, write=False, timeout_s=timeout_s) as selection:
        space = PLAIN if selection.family is None else Keyspace(selection.family, selection.data.id)
        return space, selection.key(text)

"""Opens the family on which a data command works, in its own target or in the database that the shell lends it.

Every command gets its keys, ranges and values from a `Selection`, so the same words always name the same rows.

The difficulty is that the database stores only bytes. A program that uses `db.typed` stores the key ("ada", 450) as
a tag and a payload for each part, while a script may store that same text literally. An argument therefore has up to
two readings (`Word` in `notation.py`), and a `Selection` chooses by looking at the rows nearby. Text wins unless the
stored keys are typed, so that a script for text keys keeps its meaning.

The same look at the data guards writes. A deletion is refused if a text prefix or bound selects typed keys by chance,
and so is a write to the rows that the Redis server or a cache keeps in its own format. `--no-typed` turns these
refusals off.

A declared family needs none of that, because its types say what a word means and which records fit (`declared.py`).
"""

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cached_property
from itertools import filterfalse, islice
from typing import TYPE_CHECKING, Any

from nokv.api.arguments import successor
from nokv.api.hidden import DECLARATIONS, RECORDS_FAMILY, check_not_hidden, declaration_key
from nokv.api.literal import quote_text
from nokv.cli.host import at_prompt, current_host
from nokv.cli.neighbours import Neighbours
from nokv.cli.notation import Word, current_types, key_text, key_word, print_by, typed_choice, typed_reading
from nokv.cli.output import counted, note
from nokv.cli.shapes import INT, shared_shape, value_shape
from nokv.cli.target import Target, open_data
from nokv.cluster.keyspace import FIRST_PROMOTED_ID, PLAIN, PLAIN_NAME, Keyspace
from nokv.cluster.keytext import CACHE_MARK, REDIS_MARK, format_key, is_text, is_uuid, owner_of, typed_text
from nokv.errors import Corruption, NoKVError, NotFound, NotSupported, PreconditionFailed, UsageError

if TYPE_CHECKING:
    from nokv.cli.declared import DeclaredTypes

NAMED_MAX = 8
"""Maximum number of families that a hint names."""
COUNTED_MAX = 100_000
"""Maximum number of keys that a deletion counts for the user, because the deletion itself reads none."""
PREVIEWED = 5
"""Number of keys that are shown before a range is deleted."""
PREFIX_KEYS_MAX = 10_000
"""Maximum number of keys that are examined under a text prefix. For a deletion, text keys do not count towards it."""
CHECK_TIMEOUT_S = 2.0
"""A put waits this long for its neighbours, which may be in a region that is unavailable."""
INT_TAGS = (b"\x7f", b"\x80")
"""The first byte of a key such as int(450), which has eight bytes: one for negative numbers, one for the others."""


def families_of(store: Any) -> dict[str, int]:
    """Return the id of each family that programs use, by name. The plain one comes first, and the others are sorted."""
    try:
        listed = sorted(store.families().items())
    except NotSupported:  # etcd and TiKV have none
        listed = []
    ids = {PLAIN_NAME: 0}
    for name, family_id in listed:
        # The ids below FIRST_PROMOTED_ID are those of the default family and of the families that a store uses.
        if family_id >= FIRST_PROMOTED_ID or (family_id and _belongs_to_a_program(store, name)):
            ids[name] = family_id
    return ids


def _belongs_to_a_program(store: Any, name: str) -> bool:
    """Return True if a program has made this family, although the stores of a cluster use its name."""
    from nokv.engine.tree.versions import RESERVED_FAMILIES  # imported late, because a cluster needs no engine

    was_store = RESERVED_FAMILIES.keys() <= store.families().keys()  # A rollback leaves all of them, empty.
    return store.mode == "standalone" and (not was_store or bool(_first_keys(store.family(name))))


def declared_families(store: Any) -> list[str]:
    """Return the names of the declared families, in order."""
    try:
        keys = store.family(RECORDS_FAMILY).scan(prefix=DECLARATIONS, values=False)
    except NotFound, NotSupported:
        return []
    names = {key.removeprefix(DECLARATIONS).decode(errors="replace") for key in keys}
    return [name for name in families_of(store) if name in names and _is_declared(store, name)]


def _is_declared(store: Any, family: str) -> bool:
    try:
        return _types_of(store, family) is not None
    except Corruption, NotSupported:  # The declaration cannot be read. Whatever needs it reports that.
        return True


def _types_of(store: Any, family: str) -> DeclaredTypes | None:
    try:
        data = store.family(RECORDS_FAMILY).get(declaration_key(family))
    except NotFound:
        return None
    if data is None:
        return None
    from nokv.api.schema.codec import decode_declaration  # imported late, because most commands need none of this
    from nokv.api.schema.model import Phase
    from nokv.cli.declared import DeclaredTypes

    declaration = decode_declaration(data, family)
    return None if declaration.phase is Phase.WITHDRAWN else DeclaredTypes(family, declaration)


def is_pattern(key: bytes) -> bool:
    """Return True if `key` is text with a *, which the user may have meant as a wildcard."""
    return b"*" in key and is_text(key)


def _first_keys(keyspace: Any, prefix: bytes | None = None) -> list[bytes]:
    """Return a list with the first key that has the prefix, or an empty one."""
    return list(keyspace.scan(prefix=prefix, limit=1, values=False))


def _has_typed_neighbour(keyspace: Any, key: bytes) -> bool:
    """Return True if `key` itself, or the key before or after it, is typed and begins with a part of the same type."""
    tag = key[:1]
    first_tag, last_tag = INT_TAGS if tag in INT_TAGS else (tag, tag)
    after = list(keyspace.scan(key, successor(last_tag), limit=1, values=False))
    if after and (after[0].startswith(key) or typed_text(after[0])):
        return True
    before = list(keyspace.scan(first_tag, key, reverse=True, limit=1, values=False))
    return any(map(typed_text, before))


def _first_if_mostly_typed(keys: Sequence[bytes]) -> bytes | None:
    """Return the first typed key if more than half of the keys are typed. A few binary keys look typed by chance."""
    typed = [key for key in keys if typed_text(key)]
    return typed[0] if 2 * len(typed) > len(keys) else None


def _is_taken_as_text(word: Word, key: bytes) -> bool:
    """Return True if `word` was written as text, or if it looks typed but its meaning, `key`, is its text."""
    return word.is_text or (bool(word.typed) and key == word.plain)


def _is_typing_off() -> bool:
    """Return True if --no-typed was given, which turns the refusals and most warnings off."""
    return typed_choice() is False


def _given_bounds(prefix: str | None, start: str | None, end: str | None) -> dict[str, str]:
    if prefix is not None and (start, end) != (None, None):
        raise UsageError("a prefix and --start/--end exclude each other")
    return {name: text for name, text in (("prefix", prefix), ("start", start), ("end", end)) if text is not None}


def _listed(names: list[str]) -> str:
    return ", ".join(names[:NAMED_MAX]) + (" and more" if len(names) > NAMED_MAX else "")


class Selection:
    """One family of an open store. `data` reads and writes it, within `transaction` if there is one.

    Raise NotFound, with the names that exist, if there is no such family."""

    def __init__(self, store: Any, family: str | None, transaction: Any = None) -> None:
        check_not_hidden(family or PLAIN_NAME)
        self.store = store
        self.family = None if family == PLAIN_NAME else family
        self._transaction = transaction
        # `_committed` reads the family outside the transaction.
        try:
            self._committed = store if self.family is None else store.family(family)
        except NotFound as error:
            raise NotFound(str(error), hint=f"the families are {_listed(list(families_of(store)))}") from None
        self.data = self._committed if transaction is None else self.within(transaction)

    def within(self, writer: Any) -> Any:
        """Return this family as a transaction or a batch sees it."""
        return writer if self.family is None else writer.family(self._committed)

    @cached_property
    def types(self) -> DeclaredTypes | None:
        """The types of a declared family. After --no-typed, every family is taken as one without them."""
        return None if self.family is None or _is_typing_off() else _types_of(self.store, self.family)

    @property
    def key_types(self) -> DeclaredTypes | None:
        """Like `types`, but None if only a codec of the program can read the keys."""
        return self.types if self.types is not None and self.types.knows_keys else None

    def declared(self, command: str) -> DeclaredTypes:
        """Return `types`, without which `command` cannot work. Raise NotFound if the family is not declared."""
        if self.types is not None:
            return self.types
        if _is_typing_off():
            raise UsageError(f"{command} and --no-typed exclude each other")
        names = declared_families(self.store)
        hint = f"the declared families are {_listed(names)}" if names else "a program's db.declare(...) declares one"
        problem = f"{command} needs a declared family, and {self.family or PLAIN_NAME!r} is not declared"
        raise NotFound(problem, hint=hint)

    # -- arguments. These methods read outside the transaction, so they cannot make it conflict. ----------------------
    def key(self, text: str, what: str = "key") -> bytes:
        """Return the key that an argument names. `what` is "key", or else the name of a bound."""
        return self.meaning(key_word(text, self.family, what), is_bound=what != "key")

    def meaning(self, word: Word, *, is_bound: bool = False) -> bytes:
        """Return the key that a word names, or with `is_bound` the first parts of one.

        Without a declaration, that is its typed reading if such keys are stored and none begins with its text."""
        if self.key_types is not None:
            return word.plain if word.is_bytes else self.key_types.key(word.plain, is_bound=is_bound)
        if word.typed is None:
            return word.plain
        if word.is_certain:
            return word.typed
        is_typed = _has_typed_neighbour(self._committed, word.typed) and not _first_keys(self._committed, word.plain)
        return word.typed if is_typed else word.plain

    def prefix(self, text: str) -> bytes:
        """Return the prefix that an argument names. Raise UsageError if it is text that begins typed keys by chance."""
        return common_prefix([self], key_word(text, self.family, "prefix"))

    def bounds(self, prefix: str | None = None, start: str | None = None, end: str | None = None) -> dict[str, bytes]:
        """Return the range that these arguments name, as keywords of `scan`."""
        given = _given_bounds(prefix, start, end)
        if prefix is None:
            return self._comparable({name: self.key(text, name) for name, text in given.items()})
        return self._comparable({"prefix": self.prefix(prefix)})

    def scan_index(
        self, name: str, rows: str, *, reverse: bool = False, limit: int | None = None, **where: str | None
    ) -> Any:
        """Begin the scan of an index. `where` has the arguments of `bounds`, and `rows` is that of `IndexQuery`."""
        types = self.declared("--index")
        index = types.index(name)
        words = {bound: key_word(text, self.family, bound) for bound, text in _given_bounds(**where).items()}
        bounds = {bound: types.index_bound(index, word.plain) for bound, word in words.items()}
        start, end, prefix = map(bounds.get, ("start", "end", "prefix"))
        query, encoded = index.query(start, end, prefix, None, reverse, limit, rows)
        if (check := index.zone_check(self._committed, encoded, {})) is not None:
            check.run()
        return self.data._scan_index(query)

    def _comparable(self, bounds: dict[str, bytes]) -> dict[str, bytes]:
        """Return `bounds`. Raise UsageError if they would compare datetimes with and without a time zone."""
        typed = {name: key for name, key in bounds.items() if typed_text(key)}
        if typed and not _is_typing_off():
            from nokv.api.zones import rule_for_any_key

            start_and_end = typed.get("start"), typed.get("end")
            check = rule_for_any_key().begin(self._committed, start_and_end, typed.get("prefix"), {})
            if check is not None:
                check.run()
        return bounds

    def written_key(self, text: str) -> bytes:
        """Like `key`, for a write. Raise PreconditionFailed for a row of the Redis server or a cache."""
        word = key_word(text, self.family)
        return self._writable(word, self.meaning(word))

    def _writable(self, word: Word, key: bytes) -> bytes:
        """Return `key`, the meaning of `word`. Raise PreconditionFailed if it is a row that another tool must write.

        A script that names the row by its bytes gets only a warning.
        """
        if self.types is None and (owner := owner_of(key)) is not None:
            name, tool = owner
            problem = f"{format_key(key, limit=80)} belongs to {name}, whose data a direct write damages"
            if key == word.typed or (at_prompt() and not _is_typing_off()):
                raise PreconditionFailed(problem, hint=f"use {tool}")
            if not _is_typing_off():
                note(f"warning  {problem}; use {tool}")
        return key

    def deleted_bounds(self, prefix: str | None, start: str | None, end: str | None) -> dict[str, bytes]:
        """Like `bounds`, for a deletion. Raise an error if they probably select other keys than the user means."""
        words = {name: key_word(text, self.family, name) for name, text in _given_bounds(prefix, start, end).items()}
        bounds = {}
        for name, word in words.items():
            if not word.plain:  # usually an unset shell variable
                raise UsageError(f"--{name} is empty, which could delete every key", hint="give at least one byte")
            key = common_prefix([self], word, deletes=True) if name == "prefix" else self.meaning(word, is_bound=True)
            bounds[name] = self._writable(word, key)
        self._comparable(bounds)
        if "end" in bounds and bounds.get("start", b"") > bounds["end"]:
            raise UsageError("--start is after --end", hint="keys are ordered by their bytes, as `scan` lists them")
        if prefix is not None or not bounds or _is_typing_off() or self.key_types is not None:
            return bounds

        # Harmless bounds may still enclose rows that the user does not mean.
        self._check_owners(bounds.get("start", b""), bounds.get("end"))
        if any(_is_taken_as_text(word, bounds[name]) for name, word in words.items()):
            self._check_text_range(bounds)
        return bounds

    def value(self, key: bytes, word: Word) -> bytes:
        """Return the value that a word names for `key`.

        Without a declaration, that is its typed reading if the old value or its neighbours have that shape."""
        if self.types is not None and self.types.knows_values:
            return word.plain if word.is_bytes and self.types.has_encoded_values else self.types.value(word.plain)
        if word.typed is None:
            return word.plain
        if word.is_certain:
            return word.typed
        shapes = self._neighbours(key).expected_shapes()
        if shared_shape(shapes) == value_shape(word.typed):
            return word.typed
        if value_shape(word.typed) == INT and (not shapes or INT in shapes):
            note(f"warning  {word.plain.decode()} is taken as text: --typed makes it a number")
        return word.plain

    def row(self, text: str, value: Word) -> tuple[bytes, bytes]:
        """Return the key and the value of a put. Raise UsageError if they do not fit the family's declaration."""
        word = key_word(text, self.family)
        key = self._writable(word, self.meaning(word))
        only_looks_typed = self.key_types is None and word.typed is not None and word.typed != key
        if only_looks_typed and not _is_typing_off() and not is_uuid(text):
            note(f"warning  {text[:80]} is stored as text, because no key here has such a type: --typed changes that")
        content = self.value(key, value)
        if self.types is not None:
            self.types.check(key, content)
        return key, content

    def check_shape(self, key: bytes, value: bytes) -> bool:
        """Compare a put with the stored rows, and print what differs. Return True if the user should be asked.

        Only the prompt compares shapes. --no-typed turns that off, but a text key among typed ones still gets a
        warning, in scripts too."""
        if self.key_types is not None and self.key_types.knows_values:
            return False
        is_directory = hasattr(self.store, "path")  # A client of a server has no path, and its reads need a timeout.
        options = {} if is_directory else {"timeout_s": CHECK_TIMEOUT_S}
        doubts: list[str] = []
        try:
            if _is_typing_off():
                self._warn_of_text_key(key, options)
            elif at_prompt():
                doubts = self._neighbours(key, **options).doubts(value)
        except NoKVError as error:  # Damaged, forbidden or unavailable rows must not prevent the put.
            if at_prompt():
                note(f"warning  the shape was not checked: {error}")
        for doubt in doubts:
            note(f"warning  {doubt}")
        return bool(doubts)

    def _warn_of_text_key(self, key: bytes, options: dict[str, float]) -> None:
        """Warn if `key` is text, and the keys around it, or around its typed reading, are mostly typed."""
        if not is_text(key):
            return
        reading = typed_reading(key.decode(), self.family)
        if reading is None and self.family in (None, PLAIN_NAME) and not at_prompt():
            return  # Text is usual here, and two scans for each put would slow a script down.
        keys = self._neighbours(reading or key, **options).keys
        if (typed := _first_if_mostly_typed(keys)) is not None:
            note(
                f"warning  --no-typed stores the key {key.decode()[:80]} as text, among typed keys such as "
                f"{format_key(typed, limit=60)}; to allow any value, use --any-shape instead"
            )

    def check_text_prefix(self, prefix: bytes, *, deletes: bool) -> None:
        """Raise UsageError if the keys under this prefix that are not text are mostly typed."""
        typed = self._typed_key_in({"prefix": prefix}, limit=None if deletes else PREFIX_KEYS_MAX)
        if typed is not None:
            text = quote_text(prefix.decode("utf-8", "replace"))
            raise UsageError(
                f"the bytes of the prefix {text} also begin typed keys such as {format_key(typed, limit=60)}",
                hint=f"({text},) means the keys with this first part; --no-typed means these bytes",
            )

    def _check_owners(self, start: bytes, end: bytes | None) -> None:
        """Raise PreconditionFailed if a range has rows of the Redis server or a cache, which follow most other keys."""
        for mark in (REDIS_MARK, CACHE_MARK):
            # The part of the range in which the keys begin with this mark.
            low = max(start, mark)
            high = min(bound for bound in (end, successor(mark)) if bound)  # `end` is None for an open range.
            with suppress(Corruption):  # Damaged keys can still be deleted.
                found = list(self._committed.scan(low, high, limit=1, values=False)) if low < high else []
                if found and (owner := owner_of(found[0])) is not None:
                    name, tool = owner
                    hint = f"give an earlier --end, or use {tool}; --no-typed deletes them too"
                    raise PreconditionFailed(f"this range includes rows of {name}", hint=hint)

    def _check_text_range(self, bounds: dict[str, bytes]) -> None:
        """Raise UsageError if a range with a text bound has typed keys, as every int key follows the text 100."""
        shared = os.path.commonprefix([bounds.get("start", b""), bounds.get("end", b"")])  # noqa: RUF071 - no paths
        if shared and not Word(shared, is_text=True).may_match_a_tag:
            return  # Every key in the range begins with this text, which does not begin typed keys.
        if (typed := self._typed_key_in(bounds, limit=None)) is not None:
            raise UsageError(
                f"a bound is text, but the range has typed keys such as {format_key(typed, limit=60)}",
                hint="write the bounds like this key; --no-typed means their bytes",
            )

    def _typed_key_in(self, bounds: dict[str, bytes], limit: int | None) -> bytes | None:
        """Return the first typed key within `bounds`, if the keys there that are not text are mostly typed."""
        try:
            found = self._committed.scan(**bounds, limit=limit, values=False)
            binary = list(islice(filterfalse(is_text, found), PREFIX_KEYS_MAX))
        except Corruption:  # A read reports that itself, and damaged keys can still be deleted.
            return None
        return _first_if_mostly_typed(binary)

    def _neighbours(self, key: bytes, **options: float) -> Neighbours:
        backwards = self.store.mode != "etcd"  # etcd reads a whole range to return its last keys.
        return Neighbours(self._committed, key, mixed=self.family is None, backwards=backwards, **options)

    # -- changes and messages -----------------------------------------------------------------------------------------
    def run[T](self, change: Callable[[Any], T]) -> T:
        """Call `change` with this family in the open transaction, or else in one of its own."""
        if self._transaction is not None:
            return change(self.data)
        result: T = self.store.run(lambda transaction: change(self.within(transaction)))
        return result

    def delete(self, keys: list[bytes]) -> None:
        """Delete the keys atomically."""
        if self._transaction is None and len(keys) > 1:
            with self.store.write_batch() as batch:
                for key in keys:
                    self.within(batch).delete(key)
        else:
            for key in keys:
                self.data.delete(key)

    def preview(self, **bounds: bytes) -> str:
        """Return the number of keys within `bounds`, and a line for each of the first few, or "" if there is none."""
        keys = iter(self.data.scan(**bounds, limit=COUNTED_MAX + 1, values=False))
        formatted = format_key if (types := current_types()) is None else types.key_text
        lines = [formatted(key, limit=80) for key in islice(keys, PREVIEWED)]
        count = len(lines) + sum(1 for _ in keys)
        if count > PREVIEWED:
            lines.append("...")
        title = f"more than {COUNTED_MAX:,} keys" if count > COUNTED_MAX else counted(count, "key")
        return "\n  ".join([f"{title}:", *lines]) if count else ""

    def missing(self, key: bytes) -> NotFound:
        return NotFound(f"no key {key_text(key, limit=80)}", hint=self.hint(key))

    def hint(self, key: bytes, command: str = "keys") -> str:
        """Return the likely reason why `command` has found nothing for a key or a prefix, or an empty string."""
        if is_pattern(key):
            prefix = key.rstrip(b"*")
            if command != "keys" and prefix and b"*" not in prefix:
                return f"* is not a wildcard here; for all keys with this prefix: {command} {format_key(prefix)}"
            return "* is not a wildcard here; the command `keys` matches patterns"
        try:
            first = _first_keys(self._committed)
            if key and first and self.key_types is None and typed_text(first[0]) and not typed_text(key):
                return f"keys here are written like {format_key(first[0], limit=60)}"
            if first and self.family is not None:
                return ""  # The user has chosen this family, and it has data.
            others = (name for name in families_of(self.store) if name != (self.family or PLAIN_NAME))
            filled = list(islice((name for name in others if _first_keys(self.store.family(name))), NAMED_MAX + 1))
        except NoKVError:  # The command has its answer, which a failure in another region must not replace.
            return ""
        choose = "--family NAME" if current_host() is None else "`use NAME`"
        return f"other families have data: {_listed(filled)}; select one with {choose}" if filled else ""


def every_family(store: Any, only: str | None) -> list[Selection]:
    """Return all families of a store, or `only` the one with this name, if that exists."""
    return [Selection(store, name) for name in families_of(store) if only in (None, name)]


def common_prefix(selections: Sequence[Selection], word: Word, *, deletes: bool = False) -> bytes:
    """Return the meaning of a prefix for several families. It is typed if it is typed in any of them."""
    if len({id(selection.store) for selection in selections}) == len(selections):  # One family of each store is meant.
        for selection in selections:
            if selection.key_types is not None:
                return selection.meaning(word, is_bound=True)
    if word.typed is not None and any(_has_typed_prefix(selection, word) for selection in selections):
        return word.typed
    if word.may_match_a_tag:
        for selection in selections:
            selection.check_text_prefix(word.plain, deletes=deletes)
    return word.plain


def _has_typed_prefix(selection: Selection, word: Word) -> bool:
    if selection.key_types is not None:  # The word may be meant for another family, so it need not fit this one.
        return word.is_certain or selection.key_types.has_encoded_keys
    return selection.meaning(word) == word.typed


@contextmanager
def select(target: Target, *, write: bool, timeout_s: float) -> Iterator[Selection]:
    """Yield the target's family, by whose types the command prints from now on.

    The store is closed afterwards, unless it belongs to the shell."""
    host = current_host()
    with ExitStack() as stack:
        if host is not None and host.store is not None:
            selection = Selection(host.store, target.family, host.transaction)
        else:
            opening = open_data(Target(target.workdir, target.coordinators), write=write, timeout_s=timeout_s)
            selection = Selection(stack.enter_context(opening), target.family)
        print_by(selection.types)
        yield selection


def locate(target: Target, text: str, *, timeout_s: float = 10.0) -> tuple[Keyspace, bytes]:
    """Return the keyspace of the target's family, and the key that `text` names. Plain text needs no connection."""
    if target.family in (None, PLAIN_NAME) and (word := key_word(text, None)).typed is None:
        return PLAIN, word.plain
    with select(target, write=False, timeout_s=timeout_s) as selection:
        space = PLAIN if selection.family is None else Keyspace(selection.family, selection.data.id)
        return space, selection.meaning(key_word(text, selection.family), is_bound=True)

"""`declare`: turns its arguments into a declaration, and gives the resulting view what it needs for `add` and
`index`."""

import functools
import typing
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import Any

from nokv._ext.typed.rows import RowCodec, encode_int
from nokv.api.aliases import without_alias
from nokv.api.derived import Change, insert
from nokv.api.hidden import check_not_hidden
from nokv.api.schema import procedures
from nokv.api.schema.changes import Wanted
from nokv.api.schema.classes import annotation_at, bare
from nokv.api.schema.driving import resolved
from nokv.api.schema.indexes import IndexCodec
from nokv.api.schema.layouts import key_layout, value_layout
from nokv.api.schema.model import SCALARS, Declaration, Definition, Index, Schema, State
from nokv.api.schema.numbers import Numbers
from nokv.api.schema.patching import patched
from nokv.api.schema.paths import Paths
from nokv.api.schema.upgrades import Upgrade
from nokv.api.view_codecs import Codecs
from nokv.errors import Duplicate, UsageError

STORE_FAMILIES = ("plain", "lock", "write", "default", "local")
"""Every directory has the first, and a store needs the others."""
NAME_BYTES_MAX = 255
VERSION_MAX = 1 << 31


@dataclass(frozen=True, slots=True)
class Arguments:
    """The arguments of `declare` that a pickled view needs to declare itself again."""

    name: str
    key: Any
    value: Any
    indexes: Mapping[str, Any] | None
    version: int


async def declare_view[W](
    kind: Callable[..., W], db: Any, arguments: Arguments, upgrade: Any, progress: procedures.Progress | None
) -> W:
    """Declare a family, and return its view, which has the class `kind`."""
    db._check_can_declare()
    codecs, schema = _codecs_and_schema(arguments.key, arguments.value)
    functions = _checked_upgrades(upgrade, arguments.version)
    wanted = Wanted(
        _checked_name(arguments.name), schema, _definitions(arguments.indexes), arguments.version, tuple(functions)
    )
    convert = Upgrade(arguments.version, functions, arguments.value, schema.value, codecs.rows)
    declaration = await procedures.declare(db, wanted, convert, progress)

    family = (await resolved(db.family(wanted.family)))._for_class(None, arguments.version)
    await resolved(db._see_declarations())  # Another process may have upgraded the family meanwhile.
    return kind(family, codecs, Declared(db, family, arguments, declaration, schema, codecs))


def _checked_name(name: str) -> str:
    if not isinstance(name, str) or not 0 < len(name.encode()) <= NAME_BYTES_MAX or "\n" in name:
        raise UsageError(
            f"bad family name {name!r}", hint=f"a text of 1 to {NAME_BYTES_MAX} bytes, without a line break"
        )
    check_not_hidden(name)
    if name in STORE_FAMILIES:
        raise UsageError(
            f"the family {name!r} cannot be declared", hint=f"choose another name than {', '.join(STORE_FAMILIES)}"
        )
    return name


def _key_of(key: Any, value: Any) -> tuple[Any, tuple[str, ...]]:
    """Return the argument `key` of `typed`, and the fields that make up the key."""
    if isinstance(key, str):
        annotation = bare(annotation_at(value, key))
        is_optional_int = typing.get_origin(annotation) is typing.Union and {
            *map(bare, typing.get_args(annotation))
        } == {
            int,
            type(None),
        }
        return int if is_optional_int else annotation, (key,)  # None asks `add` for a number, and is never stored.
    if isinstance(key, (tuple, list)) and key and all(isinstance(name, str) for name in key):
        return tuple(annotation_at(value, name) for name in key), tuple(key)
    return key, ()


def _codecs_and_schema(key: Any, value: Any) -> tuple[Codecs, Schema]:
    """Examine the arguments `key` and `value`, which a program that opens a directory for each job passes often."""
    try:
        hash((key, value))
    except TypeError:  # The key may be a list, and `Annotated` may hold any object.
        return _examined.__wrapped__(key, value)
    return _examined(key, value)


@functools.lru_cache(maxsize=64)
def _examined(given_key: Any, value: Any) -> tuple[Codecs, Schema]:
    key, key_fields = _key_of(given_key, value)
    codecs = Codecs(key, value, key_fields)
    schema = Schema(key_layout(key), value_layout(value), key_fields)
    paths = Paths(schema)
    for name in key_fields:
        if (kind := paths.place(name).type).name not in SCALARS:
            raise UsageError(f"the field {name!r} of {value!r} cannot be a key, because its type is {kind}")
    return codecs, schema


def _checked_upgrades(upgrade: Any, version: int) -> Mapping[int, Callable[[Any], Any]]:
    if type(version) is not int or not 1 <= version <= VERSION_MAX:
        raise UsageError(f"version={version!r} is not a number from 1 on")
    if upgrade is None:
        return {}
    if not isinstance(upgrade, Mapping) or not all(
        type(number) is int and 2 <= number <= version and callable(function) for number, function in upgrade.items()
    ):
        raise UsageError(
            f"upgrade= has a function for each version from 2 up to version=, which is {version}",
            hint="version=2, upgrade={2: function}",
        )
    return dict(upgrade)


def _definitions(indexes: Mapping[str, Any] | None) -> tuple[Definition, ...]:
    example = 'indexes={"board": ("project", "status"), "email": nokv.Index("email", unique=True)}'
    if not isinstance(indexes, Mapping | None):
        raise UsageError(f"indexes= is a dict, and not {indexes!r:.100}", hint=example)
    found = []
    for name, given in (indexes or {}).items():
        index = Index(given) if isinstance(given, str) else Index(*given) if isinstance(given, (tuple, list)) else given
        if not isinstance(name, str) or not name or not isinstance(index, Index):
            raise UsageError(f"{name!r}: {given!r:.100} is not an index with its name", hint=example)
        found.append(Definition(name, index.fields, index.unique, index.casefold))
    return tuple(found)


@dataclass(frozen=True, slots=True)
class _Unnumbered:
    """A new record that may be invalid until it has its number."""

    record: Any


class Declared:
    """What the views of a declared family share. `declaration` is as it was at `declare`, and `schema` is that of the
    class."""

    def __init__(
        self, db: Any, family: Any, arguments: Arguments, declaration: Declaration, schema: Schema, codecs: Codecs
    ) -> None:
        self._db = db
        self._arguments = arguments
        self.numbers = Numbers(db, family)
        self._declaration = declaration
        self._schema = schema
        self._codec: RowCodec[Any, Any] = codecs.rows
        self._known = codecs.known
        self._indexes: dict[str, IndexCodec] = {}
        self._is_numbered = schema.key.form == "int"
        self._key_of = _key_getter(schema, is_dict=hasattr(bare(arguments.value), "__required_keys__"))
        self._may_be_none = any(Paths(schema).place(name).type.is_optional for name in schema.key_fields)
        self._has_constraint = self._is_numbered and any(
            _is_annotated(annotation_at(arguments.value, name)) for name in schema.key_fields
        )
        self._key_position = None if self._has_constraint else _plain_position(schema)

    def index(self, name: str) -> IndexCodec:
        """Return the codec of an index. Raise NotFound if the family had none of this name at `declare`."""
        found = self._indexes.get(name)
        if found is None:
            index = self._declaration.index_named(name)
            if index is None or index.state is not State.READY:
                raise procedures.no_such_index(self._declaration, self._arguments.name, name)
            found = self._indexes[name] = IndexCodec(
                self._arguments.name, self._declaration, index, self._schema, self._codec
            )
        return found

    def attempt(self, key: Any, data: bytes | _Unnumbered) -> tuple[Any, bytes, Change[bool]] | None:
        """Return an attempt to add a `prepared` record: a key, its bytes, and a change that returns False if it exists.

        Return None if `numbers.reserve` must be called first."""
        if key is not None:
            assert not isinstance(data, _Unnumbered)
            stored = self._codec.key_bytes(key)
            if self._is_numbered and self.numbers.note(key):  # No later record may be given this number.
                return None
            return key, stored, functools.partial(insert, data)
        number = self.numbers.take()
        if number is None:
            return None
        if isinstance(data, _Unnumbered):
            data = self._codec.value_bytes(self._numbered(data.record, number))
        elif self._key_position is not None and self._known is not None:
            data = self._known.with_field(data, self._key_position, b"%d" % number)
        elif self._schema.key_fields:
            data = self._codec.value_bytes(self._numbered(self._codec.value_at(None, data), number))
        return number, encode_int(number), functools.partial(insert, data)

    def check_retry(self, key: Any) -> None:
        """Raise Duplicate for a `prepared` key that exists. A number is simply replaced, because another process may
        have put a record under one of this process's block."""
        if key is not None:
            problem = f"the family {self._arguments.name!r} has the key {key!r:.200} already"
            raise Duplicate(problem, hint="put replaces a record")

    def prepared(self, record: Any) -> tuple[Any, bytes | _Unnumbered]:
        """Return the key of a new record, or None if it is to get a number, and its value."""
        if self._key_of is None:
            if not self._is_numbered:
                raise UsageError(
                    "add needs a key that is made of fields, or is an int", hint="put(key, value) takes any key"
                )
            return None, bytes(self._codec.value_bytes(record))
        try:
            key = self._key_of(record)
        except AttributeError, KeyError, TypeError:
            self._codec.value_bytes(record)  # This raises, and names the class that it expects.
            raise
        if self._is_numbered and not key:
            is_readable = self._may_be_none if key is None else not self._has_constraint
            if not is_readable:
                return None, _Unnumbered(record)
            key = None
        elif key is None:
            raise UsageError(
                f"the key {self._schema.key_fields[0]!r} is None, and add makes up only keys of the type int",
                hint="set the field, or give it a default_factory such as uuid.uuid4",
            )
        return key, self._codec.value_bytes(record)

    def _numbered(self, record: Any, number: int) -> Any:
        return patched(record, dict.fromkeys(self._schema.key_fields, number))

    async def drop_index(self, name: str) -> None:
        """Remove an index from the family, and from what this process has declared."""
        await procedures.drop_index(self._db, self._arguments.name, name)
        self._indexes.pop(name, None)
        kept = tuple(index for index in self._declaration.indexes if index.definition.name != name)
        self._declaration = replace(self._declaration, indexes=kept)
        declared = {each: index for each, index in (self._arguments.indexes or {}).items() if each != name}
        self._arguments = replace(self._arguments, indexes=declared)

    def repetition(self) -> tuple[Callable[..., Any], tuple[Any, Any]]:
        """Return a function that can be pickled, and the `key` and `value` with which it returns the same view."""
        given = self._arguments
        declare = functools.partial(self._db.declare, given.name, indexes=given.indexes, version=given.version)
        return declare, (given.key, given.value)


def _is_annotated(annotation: Any) -> bool:
    """Return True if a type or a member of its union has notes, which may be constraints such as `gt=0`."""
    annotation = without_alias(annotation)
    if isinstance(annotation, typing.NewType):
        return _is_annotated(annotation.__supertype__)
    return typing.get_origin(annotation) is typing.Annotated or any(map(_is_annotated, typing.get_args(annotation)))


def _plain_position(schema: Schema) -> int | None:
    """Return the position of the key's field, if `add` can write a number into the JSON. It cannot for a path, or if
    the class may derive other fields from it."""
    record = schema.value.type
    found = record.field_named(schema.key_fields[0]) if schema.key_fields else None
    return None if found is None or record.traits.runs_code else found[0]


def _key_getter(schema: Schema, *, is_dict: bool) -> Callable[[Any], Any] | None:
    if not schema.key_fields:
        return None
    if not is_dict and (len(schema.key_fields) > 1 or not schema.key.is_tuple):
        return attrgetter(*schema.key_fields)

    def field_of(record: Any, path: str) -> Any:
        return functools.reduce(
            lambda each, name: each.get(name) if is_dict else getattr(each, name), path.split("."), record
        )

    if schema.key.is_tuple:
        return lambda record: tuple(field_of(record, path) for path in schema.key_fields)
    return lambda record: field_of(record, schema.key_fields[0])

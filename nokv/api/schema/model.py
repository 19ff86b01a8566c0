"""The declaration of a family, as data that names no Python class. Pure.

`codec.py` stores it. A declaration also says what is unfinished, such as the build of an index, so that any process can
continue that work.
"""

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any

SCALARS = ("str", "int", "float", "bool", "bytes", "utf8", "date", "datetime", "uuid", "decimal")
"""The types that can be indexed. In JSON, "bytes" are written in base64, and "utf8" are bytes that are written as
text."""
SINGLE_VALUES = (*SCALARS, "time", "duration")
TYPE_NAMES = (*SINGLE_VALUES, "list", "dict", "record", "any")
FORMS = ("json", "parts", "str", "bytes", "int", "opaque")
DEPTH_MAX = 24
"""A type that is nested more deeply counts as "any" from there on."""


@dataclass(frozen=True, slots=True)
class Traits:
    """What a program's class does beyond its fields. It is neither stored nor compared."""

    origin: Any = None
    """The class of an enum, or of a collection that is no list."""
    runs_code: bool = False
    """Decoding a record calls the class's own code, which may change its fields."""
    extra_fields: str = "ignore"
    """What the class does with a field that it lacks: "ignore", "allow" or "forbid"."""
    variants: Any = None
    """The `Variants` of the type "any", if there can be records in it."""


@dataclass(frozen=True, slots=True)
class Type:
    """One of TYPE_NAMES. A list or a dict has `items`, a record has `fields`, and an enum is a str or an int with
    `members`."""

    name: str
    is_optional: bool = False
    items: Type | None = None
    fields: tuple[Field, ...] = ()
    members: tuple[str | int, ...] = ()
    traits: Traits = field(default=Traits(), compare=False, repr=False)

    def field_named(self, name: str) -> tuple[int, Field] | None:
        """Return a field with its number, or None."""
        return next(((number, each) for number, each in enumerate(self.fields) if each.name == name), None)

    def nested(self) -> list[Type]:
        """Return this type and all that it contains."""
        inner = [each.type for each in self.fields] if self.items is None else [self.items]
        return [self, *(found for each in inner for found in each.nested())]

    @property
    def has_records(self) -> bool:
        return any(each.name == "record" or each.traits.variants is not None for each in self.nested())

    def __str__(self) -> str:
        text = self.name
        if self.members:
            text = " | ".join(map(repr, self.members))
        elif self.items is not None:
            text = f"{self.name}[{self.items}]"
        elif self.name == "record":
            text = f"{{{', '.join(map(str, self.fields))}}}"
        return f"{text} | None" if self.is_optional else text


@dataclass(frozen=True, slots=True)
class Field:
    """A field of a record, which JSON has under the name `stored`. `default` is JSON, or None if every record must have
    it."""

    name: str
    stored: str
    type: Type
    default: str | None = None

    def __str__(self) -> str:
        return f"{self.name}: {self.type}" + ("" if self.default is None else f" = {self.default}")


@dataclass(frozen=True, slots=True)
class Layout:
    """How keys or values are stored: in one of FORMS (docs/internals/formats/typed.md).

    The type of "parts" is a record if they are a tuple. Only a program's own codec can read the form "opaque"."""

    form: str
    type: Type

    @property
    def is_tuple(self) -> bool:
        return self.form == "parts" and self.type.name == "record"

    def __str__(self) -> str:
        if self.is_tuple:
            return f"({', '.join(str(each.type if each.name.isdigit() else each) for each in self.type.fields)})"
        return "a codec of the program" if self.form == "opaque" else str(self.type)


@dataclass(frozen=True, slots=True)
class Schema:
    """The keys and the values of a family. If the key is made of the record's fields, `key_fields` names them."""

    key: Layout
    value: Layout
    key_fields: tuple[str, ...] = ()

    def __str__(self) -> str:
        key = f"{', '.join(self.key_fields)} as {self.key}" if self.key_fields else str(self.key)
        return f"key {key}, value {self.value}"


@dataclass(frozen=True, slots=True, init=False)
class Index:
    """An index of `declare` on these fields, each of which may be a path such as "address.city".

    If it is `unique`, no two records may have the same values there. With `casefold`, texts are compared without regard
    to case."""

    fields: tuple[str, ...]
    unique: bool
    casefold: bool

    def __init__(self, *fields: str, unique: bool = False, casefold: bool = False) -> None:
        object.__setattr__(self, "fields", fields)
        object.__setattr__(self, "unique", bool(unique))
        object.__setattr__(self, "casefold", bool(casefold))


@dataclass(frozen=True, slots=True)
class Definition:
    """An `Index` with its name."""

    name: str
    fields: tuple[str, ...]
    unique: bool = False
    casefold: bool = False

    def __str__(self) -> str:
        return f"({', '.join(self.fields)})" + " unique" * self.unique + " casefold" * self.casefold


class State(StrEnum):
    """The life of an index. Writers keep it until it is dropped, and it answers only while it is ready."""

    BUILDING = "building"
    READY = "ready"
    DROPPED = "dropped"
    """Its entries are deleted once all writers know of the drop."""


@dataclass(frozen=True, slots=True)
class StoredIndex:
    """An index of a family, whose entries are stored under a `number` that the family never uses again."""

    definition: Definition
    number: int
    state: State


@dataclass(frozen=True, slots=True)
class Outdated:
    """Records that an upgrade has yet to convert. They have this `version` and `value`, and end before the key
    `end`."""

    end: bytes | None
    version: int
    value: Layout


class Phase(StrEnum):
    ADOPTING = "adopting"
    """Writers are held to the declaration, but the records that were there before have not all been checked."""
    DECLARED = "declared"
    WITHDRAWN = "withdrawn"
    """The adoption has failed, so the family is not declared."""


@dataclass(frozen=True, slots=True)
class Declaration:
    """Everything that a database knows about the records of one family."""

    schema: Schema
    version: int = 1
    indexes: tuple[StoredIndex, ...] = ()
    next_number: int = 1
    """The number of the next new index."""
    phase: Phase = Phase.ADOPTING
    outdated: tuple[Outdated, ...] = ()
    """The ranges that an upgrade has yet to convert, in order. The first begins at `cursor`."""
    cursor: bytes = b""
    """The key at which the upgrade, the adoption or the build of indexes continues."""
    done: int = 0
    """The number of records that this work has passed."""
    revision: int = 1
    """Rises with each change that concerns writers."""
    announced: int = 0
    """The newest revision that all writers are known to obey. Work on the records begins only after that."""
    features: tuple[str, ...] = ()
    """What a writer must know beyond this format. A release refuses to write if there is one that it does not know."""

    @property
    def can_be_checked(self) -> bool:
        """False during an adoption or an upgrade, when some records need not fit."""
        return self.phase is Phase.DECLARED and not self.outdated

    def indexes_in(self, *states: State) -> list[StoredIndex]:
        return [index for index in self.indexes if index.state in states]

    def definitions(self) -> list[Definition]:
        """Return the definition of each index that has not been dropped, once."""
        return list(dict.fromkeys(index.definition for index in self.indexes_in(State.BUILDING, State.READY)))

    def index_named(self, name: str) -> StoredIndex | None:
        """Return the index with this name, unless it has been dropped. During a rebuild, that is the complete one."""
        found = (index for index in self.indexes_in(State.BUILDING, State.READY) if index.definition.name == name)
        return next(found, None)

    def __str__(self) -> str:
        return f"version {self.version}, {self.schema}"

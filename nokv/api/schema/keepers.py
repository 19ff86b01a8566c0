"""Compiles the stored declarations of a database into the `Keeper` that a commit needs for each family. Pure."""

import copy
import functools
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

from nokv._ext.typed.entries import FIELDS_IN_INDEX_MAX, IndexPlan, Keeper
from nokv._ext.typed.fields import FieldReader
from nokv._ext.typed.parts import Part
from nokv.api.hidden import DECLARATIONS, EXPIRY_MARKS, index_prefix
from nokv.api.schema.codec import damaged, decode_declaration
from nokv.api.schema.layouts import layout_codec, part_for
from nokv.api.schema.model import SCALARS, Declaration, Definition, Phase, Schema, State, Type
from nokv.api.schema.paths import Paths, Place
from nokv.api.schema.unknown import lacks_fields
from nokv.errors import NoKVError, NotFound, NotSupported, SchemaMismatch, UsageError


def load_keepers(rows: Iterable[tuple[bytes, bytes]]) -> dict[str, Keeper | None]:
    """Return the keepers by the names of their families, from the declarations and the expiry marks of the hidden
    family.

    A family whose declaration has been withdrawn has None."""
    keepers: dict[str, Keeper | None] = {}
    for key, data in rows:  # The declarations come first.
        name = key[1:].decode(errors="replace")
        if key.startswith(DECLARATIONS):
            shared = keeper_to_read(name, data)
            keepers[name] = shared and shared.copy()
        elif key.startswith(EXPIRY_MARKS) and (keeper := keepers.get(name)) is not None:
            keeper.notes_expiry = True
    return keepers


def stored_keeper(family: str, data: bytes) -> Keeper | None:
    """Return the keeper for a stored declaration. If that cannot be read, it refuses all writes, and other families
    work on."""
    try:
        declaration = decode_declaration(data, family)
        if declaration.features:
            problem = f"the family {family!r} needs {', '.join(declaration.features)}, which this release does not have"
            raise NotSupported(problem, hint="upgrade NoKV")
        try:
            return None if declaration.phase is Phase.WITHDRAWN else keeper_for(family, declaration)
        except ValueError as error:
            raise damaged(family, str(error)) from None
    except NoKVError as error:
        return Keeper(family, None, decode_key=bytes, refusal=functools.partial(copy.copy, error))


@functools.lru_cache(maxsize=64)
def keeper_to_read(family: str, data: bytes) -> Keeper | None:
    """Like `stored_keeper`, for the declaration that a snapshot has. The result is shared, and must not be changed."""
    return stored_keeper(family, data)


def keeper_for(family: str, declaration: Declaration) -> Keeper:
    """Compile a declaration. Raise UsageError if an index or the key names a field that it cannot have."""
    schema = declaration.schema
    paths = Paths(schema)
    keys = layout_codec(schema.key)
    key_reader = FieldReader([paths.column(paths.place(name)) for name in schema.key_fields])
    is_tuple_of_one = schema.key.is_tuple and len(schema.key_fields) == 1
    is_json = schema.value.form == "json"
    has_enums = any(each.members for layout in (schema.key, schema.value) for each in layout.type.nested())
    indexed = Paths(_with_any_members(schema)) if has_enums else paths
    return Keeper(
        family,
        declaration,
        indexes=[
            index_plan(indexed, each.definition, index_prefix(family, each.number), is_ready=each.state is State.READY)
            for each in declaration.indexes_in(State.BUILDING, State.READY)
            if not declaration.outdated  # The indexes are built after an upgrade.
        ],
        kind=paths.kind_of(schema.value.type) if is_json else None,
        decode_value=None if schema.value.form in ("json", "bytes", "opaque") else layout_codec(schema.value).decode,
        key_reader=key_reader if schema.key_fields else None,
        encode_key=(lambda field: keys.encode((field,))) if is_tuple_of_one else keys.encode,
        decode_key=keys.decode,
        is_covered=lambda known: not lacks_fields(known, schema.value.type),
        refusal=_upgrading(family, declaration.version) if declaration.outdated else None,
    )


def _with_any_members(schema: Schema) -> Schema:
    """Return a schema in which each enum is a plain str or int, which has the same entries.

    Until a new member is announced, a writer that does not know it may have to remove the entries of a record that
    has it. The keeper's check, and not the index, refuses a new value that is no member."""

    def widened(kind: Type) -> Type:
        fields = tuple(replace(each, type=widened(each.type)) for each in kind.fields)
        return replace(kind, items=kind.items and widened(kind.items), fields=fields, members=())

    key, value = (replace(layout, type=widened(layout.type)) for layout in (schema.key, schema.value))
    return replace(schema, key=key, value=value)


def index_places(paths: Paths, definition: Definition) -> list[Place]:
    """Return the places of an index's fields. Raise UsageError if they cannot be indexed."""
    what = f"the index {definition.name!r}"
    if not 0 < len(definition.fields) <= FIELDS_IN_INDEX_MAX:
        raise UsageError(f"{what} must have 1 to {FIELDS_IN_INDEX_MAX} fields")
    places = [paths.place(name, prefers_key=True) for name in definition.fields]
    for place in places:
        if place.indexed_type.name not in SCALARS:
            raise UsageError(
                f"{what} cannot have the field {place.name!r}, whose type is {place.type}",
                hint="an indexed field has a type of keys, or is a list of one; "
                "a path such as address.city leads into a record",
            )
    if sum(place.item_type is not None for place in places) > 1:
        raise UsageError(f"{what} has more than one list", hint="declare an index for each")
    return places


def index_parts(places: list[Place], definition: Definition) -> list[Part]:
    """Return the parts with which the entries of an index begin."""
    kinds = [place.indexed_type for place in places]
    return [part_for(kind, is_optional=kind.is_optional, casefold=definition.casefold) for kind in kinds]


def index_plan(paths: Paths, definition: Definition, prefix: bytes, *, is_ready: bool) -> IndexPlan:
    """Compile an index whose entries are stored behind `prefix`."""
    places = index_places(paths, definition)
    reader = FieldReader([paths.column(place, by_item=True) for place in places])
    # `Keeper.check` has compared each enum with its members, which the parts need not do again.
    parts = [
        part if definition.casefold else Part(part.kind, is_optional=part.is_optional)
        for part in index_parts(places, definition)
    ]
    return IndexPlan(definition, prefix, reader, parts, is_ready=is_ready)


def _upgrading(family: str, version: int) -> Callable[[], Exception]:
    return lambda: SchemaMismatch(
        f"the family {family!r} is being upgraded to version {version}; nothing was written",
        hint="the `declare` of that version waits for the upgrade, or continues it",
    )


def plan_to_read(keeper: Keeper | None, family: str, wanted: IndexPlan, version: int = 0) -> IndexPlan:
    """Return the plan of an index for a reader that has declared `version`, or 0 for any. Raise unless it can
    answer."""
    check_version(keeper, family, version)
    plan = None if keeper is None else keeper.find(wanted)
    if plan is not None:
        return plan
    if keeper is not None and keeper.refusal is not None:
        raise keeper.refusal()
    raise NotFound(
        f"the family {family!r} has no complete index {wanted.name!r} on {wanted.definition}",
        hint=f"`declare` builds it, and a snapshot from before that lacks it; nokv describe {family} lists the indexes",
    )


def check_version(keeper: Keeper | None, family: str, version: int) -> None:
    """Raise SchemaMismatch if a program has declared another version than the family has. 0 stands for any."""
    declaration: Any = None if keeper is None else keeper.declaration
    if version and declaration is not None and declaration.version != version:
        raise other_version(family, declaration.version, version)


def other_version(family: str, stored: int, own: int) -> SchemaMismatch:
    return SchemaMismatch(
        f"the family {family!r} has version {stored}, and this program has declared version {own}",
        hint=f"run the program of version {stored}",
    )

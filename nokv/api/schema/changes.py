"""Decides what a declaration becomes: after a call of `declare`, after a drop, and after a failure. Pure.

`declare` only adds. A program may have fewer fields, members of enums and indexes than its family, and those that it
has in addition are added. Any other change needs a higher version.
"""

import json
from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace

from nokv.api.schema.keepers import index_places, other_version
from nokv.api.schema.model import (
    Declaration,
    Definition,
    Field,
    Layout,
    Outdated,
    Phase,
    Schema,
    State,
    StoredIndex,
    Type,
)
from nokv.api.schema.paths import Paths
from nokv.errors import SchemaMismatch, UsageError

INDEXES_MAX = 64


@dataclass(frozen=True, slots=True)
class Wanted:
    """The arguments of one call of `declare`. `upgrades` has the versions to which it has a function."""

    family: str
    schema: Schema
    indexes: tuple[Definition, ...] = ()
    version: int = 1
    upgrades: Collection[int] = ()


class _Incompatible(Exception):
    """The argument says which change needs a higher version."""


def declared(stored: Declaration | None, wanted: Wanted) -> Declaration:
    """Return the declaration that serves `wanted`, which is `stored` itself if nothing has to change.

    Raise SchemaMismatch if the change is not allowed, and UsageError for an index that cannot be."""
    if stored is None:
        return _with_indexes(Declaration(wanted.schema, wanted.version), wanted)
    if stored.phase is Phase.WITHDRAWN:
        return _started_over(stored, wanted)
    if wanted.version < stored.version:
        raise other_version(wanted.family, stored.version, wanted.version)
    try:
        if wanted.version > stored.version:
            found = _upgraded(stored, wanted)
        else:
            found = replace(stored, schema=_merged_schema(stored.schema, wanted.schema))
    except _Incompatible as change:
        if stored.phase is Phase.ADOPTING:  # No program has got a view of it yet.
            return _started_over(stored, wanted)
        raise _refusal(stored, wanted, str(change)) from None
    _check_upgrades(found, wanted)
    found = _with_indexes(found, wanted)
    return stored if found == stored else revised(found)


def revised(declaration: Declaration) -> Declaration:
    """Return a declaration as a new revision, which has to be announced. A build or an adoption begins again."""
    if not declaration.outdated:
        declaration = replace(declaration, cursor=b"", done=0)
    return replace(declaration, revision=declaration.revision + 1)


def with_state(declaration: Declaration, indexes: Iterable[StoredIndex], state: State) -> Declaration:
    """Return a declaration in which these of its indexes have another state."""
    numbers = {index.number for index in indexes}
    changed = (replace(index, state=state) if index.number in numbers else index for index in declaration.indexes)
    return replace(declaration, indexes=tuple(changed))


def with_index(declaration: Declaration, definition: Definition) -> Declaration:
    """Return a declaration with a further index, which has yet to be built."""
    index_places(Paths(declaration.schema), definition)
    if len({*declaration.definitions(), definition}) > INDEXES_MAX:
        raise UsageError(f"a family has at most {INDEXES_MAX} indexes", hint="drop_index makes room")
    index = StoredIndex(definition, declaration.next_number, State.BUILDING)
    return replace(declaration, indexes=(*declaration.indexes, index), next_number=index.number + 1)


def without_index(declaration: Declaration, definition: Definition) -> Declaration:
    """Return a declaration in which an index is dropped, with its successor if it has one."""
    return with_state(
        declaration, [each for each in declaration.indexes if each.definition == definition], State.DROPPED
    )


def with_successors(declaration: Declaration, definitions: Iterable[Definition]) -> Declaration:
    """Return a declaration in which each of these indexes is being built. A complete one stays beside its successor."""
    building = {index.definition for index in declaration.indexes_in(State.BUILDING)}
    for definition in definitions:
        if definition not in building:
            declaration = with_index(declaration, definition)
    return declaration


def completed(declaration: Declaration) -> Declaration:
    """Return a declaration whose adoption and builds have ended. Successors take the places of their indexes."""
    built = declaration.indexes_in(State.BUILDING)
    for index in built:
        declaration = without_index(declaration, index.definition)
    return revised(replace(with_state(declaration, built, State.READY), phase=Phase.DECLARED))


def given_up(declaration: Declaration) -> Declaration:
    """Return a declaration without the adoption and the builds that the stored records have made fail."""
    if declaration.phase is Phase.ADOPTING:
        return revised(replace(with_state(declaration, declaration.indexes, State.DROPPED), phase=Phase.WITHDRAWN))
    return revised(with_state(declaration, declaration.indexes_in(State.BUILDING), State.DROPPED))


def serves(stored: Declaration, wanted: Wanted) -> bool:
    """Return True if nothing is unfinished that concerns a program. Another program's index may still be building."""
    indexes = [stored.index_named(definition.name) for definition in wanted.indexes]
    are_ready = all(index is not None and index.state is State.READY for index in indexes)
    return are_ready and stored.phase is Phase.DECLARED and not stored.outdated and stored.announced == stored.revision


def _started_over(stored: Declaration, wanted: Wanted) -> Declaration:
    emptied = with_state(stored, stored.indexes, State.DROPPED)
    found = replace(emptied, schema=wanted.schema, version=wanted.version, phase=Phase.ADOPTING, outdated=())
    return revised(_with_indexes(found, wanted))


def _with_indexes(declaration: Declaration, wanted: Wanted) -> Declaration:
    for definition in wanted.indexes:
        stored = declaration.index_named(definition.name)
        if stored is None:
            declaration = with_index(declaration, definition)
        elif stored.definition != definition:
            raise SchemaMismatch(
                f"the index {definition.name!r} of {wanted.family!r} is on {stored.definition}, "
                f"and not on {definition}",
                hint="give the new index another name, or call drop_index first",
            )
    return declaration


def _upgraded(stored: Declaration, wanted: Wanted) -> Declaration:
    """Return the declaration of the higher version, with all records as outdated, and with all indexes to be built
    again."""
    key = _merged_key(stored.schema.key, wanted.schema.key)
    # An unfinished upgrade has converted the records before its cursor.
    done = (Outdated(stored.cursor if stored.outdated else None, stored.version, stored.schema.value),)
    found = with_state(stored, stored.indexes, State.DROPPED)
    found = replace(found, schema=replace(wanted.schema, key=key), version=wanted.version, phase=Phase.DECLARED)
    found = replace(found, outdated=done + stored.outdated, cursor=b"", done=0)

    # The indexes of other programs stay if their fields do.
    own_names = {definition.name for definition in wanted.indexes}
    for definition in stored.definitions():
        if definition.name not in own_names and _can_index(found.schema, definition):
            found = with_index(found, definition)
    return found


def _can_index(schema: Schema, definition: Definition) -> bool:
    try:
        index_places(Paths(schema), definition)
    except UsageError:
        return False
    return True


def _check_upgrades(declaration: Declaration, wanted: Wanted) -> None:
    oldest = min((each.version for each in declaration.outdated), default=wanted.version)
    missing = next(
        (version for version in range(oldest + 1, wanted.version + 1) if version not in wanted.upgrades), None
    )
    if missing is not None:
        raise SchemaMismatch(
            f"the family {wanted.family!r} has records of version {oldest}, "
            f"and there is no upgrade to version {missing}",
            hint=f"pass upgrade={{{missing}: function}}, which turns the stored fields, as a dict, into the new ones",
        )


def _refusal(stored: Declaration, wanted: Wanted, change: str) -> SchemaMismatch:
    following = stored.version + 1
    hint = f"pass version={following}, upgrade={{{following}: function}}; it turns the stored fields into the new ones"
    if change.startswith("its key"):
        hint = "the type of a key cannot change, so copy the records into a new family"
    message = (
        f"the family {wanted.family!r} cannot be declared like this: {change}. "
        f"It has {stored}. This program has version {wanted.version}, {wanted.schema}"
    )
    return SchemaMismatch(message, hint=hint)


def _merged_schema(stored: Schema, wanted: Schema) -> Schema:
    if stored == wanted:  # as at almost every start of a program
        return stored
    key = _merged_key(stored.key, wanted.key)
    if stored.key_fields != wanted.key_fields:
        raise _Incompatible("other fields make up the key")
    if stored.value.form != wanted.value.form:
        raise _Incompatible("its values have another type")
    return Schema(key, Layout(stored.value.form, _merged(stored.value.type, wanted.value.type, "")), stored.key_fields)


def _merged_key(stored: Layout, wanted: Layout) -> Layout:
    """The names of a key's parts are not stored with it, so they may differ."""
    own_parts, parts = stored.type.fields, wanted.type.fields
    try:
        if stored.form != wanted.form or len(own_parts) != len(parts):
            raise _Incompatible
        renamed = tuple(replace(own, type=part.type) for own, part in zip(own_parts, parts, strict=True))
        return Layout(stored.form, _merged(stored.type, replace(wanted.type, fields=renamed), ""))
    except _Incompatible:
        raise _Incompatible(f"its key is {stored}, and not {wanted}") from None


def _merged(stored: Type, wanted: Type, path: str) -> Type:
    """Return the type that has the fields and the members of both. Raise _Incompatible if they differ otherwise."""
    if (stored.name, stored.is_optional, bool(stored.members)) != (
        wanted.name,
        wanted.is_optional,
        bool(wanted.members),
    ):
        raise _Incompatible(f"{f'the field {path!r}' if path else 'its value'} is {stored}, and not {wanted}")
    items = None if stored.items is None or wanted.items is None else _merged(stored.items, wanted.items, path)
    others = {field.name: field for field in wanted.fields}
    fields = [_merged_field(field, others.pop(field.name, None), path) for field in stored.fields]
    for field in others.values():
        name = f"{path}.{field.name}".removeprefix(".")
        if field.default is None:
            raise _Incompatible(f"the new field {name!r} has no constant default, and is no empty collection")
        if any(field.stored == each.stored for each in stored.fields):
            raise _Incompatible(f"the field {name!r} had another name")
        fields.append(field)
    members = tuple(dict.fromkeys(stored.members + wanted.members))
    return Type(stored.name, stored.is_optional, items, tuple(fields), members)


def _merged_field(stored: Field, wanted: Field | None, path: str) -> Field:
    name = f"{path}.{stored.name}".removeprefix(".")
    if wanted is None:
        if stored.default is None:
            raise _Incompatible(f"the class lacks the field {name!r}, which has no default")
        return stored
    merged = _merged(stored.type, wanted.type, name)
    if wanted.stored != stored.stored:
        raise _Incompatible(f"the field {name!r} is stored as {stored.stored!r}, and not as {wanted.stored!r}")
    if not _are_same_defaults(stored, wanted):
        raise _Incompatible(f"the default of the field {name!r} is {stored.default}, and not {wanted.default}")
    return replace(stored, type=merged)


def _are_same_defaults(stored: Field, wanted: Field) -> bool:
    """Compare two defaults. One that is a record may differ in the fields that only one of the two types has."""
    if stored.default == wanted.default or stored.default is None or wanted.default is None:
        return stored.default == wanted.default
    if stored.type.name != "record" or "null" in (stored.default, wanted.default):
        return False
    own, other = json.loads(stored.default), json.loads(wanted.default)
    return all(own[name] == other[name] for name in own.keys() & other.keys())

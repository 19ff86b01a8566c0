"""Turns the words FIELD=VALUE of `nokv patch` into changes of a stored record. Pure.

Only the JSON of the named fields is replaced, so every other field keeps its bytes.
"""

import json
from collections.abc import Sequence
from typing import NamedTuple

from nokv._ext.typed.kinds import Misfit, split_object
from nokv.api.literal import parse_literal
from nokv.api.schema.model import SINGLE_VALUES, Type
from nokv.api.schema.patching import check_fields
from nokv.api.schema.unknown import joined_object
from nokv.cli.argument_bytes import Notation, own_bytes
from nokv.cli.scalars import NONE_WORDS, TEXT_TYPES, parse_scalar, scalar_json
from nokv.cluster.keytext import spelled_parts
from nokv.errors import UsageError

ANY = Type("any")


class _Step(NamedTuple):
    """One field on the way to the changed one: its name in JSON, and its default as JSON."""

    stored: str
    default: str | None


class Assignment(NamedTuple):
    """The field `name`, which is reached by `steps`, gets the JSON `value`."""

    name: str
    steps: list[_Step]
    value: bytes


def parse_assignments(record: Type, words: Sequence[str], notation: Notation) -> list[Assignment]:
    """Convert each word by the type of its field. Raise UsageError, which names the field."""
    assignments: dict[str, Assignment] = {}
    for word in words:
        name, equals, text = word.partition("=")
        if not (name and equals):
            raise UsageError(f"{word[:80]!r} is not FIELD=VALUE", hint="put a value with spaces in quotes")
        if name in assignments:
            raise UsageError(f"the field {name!r} is given twice")
        check_fields(record, {name: None})
        steps, kind = [], record
        for step in name.split("."):
            if (found := kind.field_named(step)) is not None:
                _, field = found
                steps.append(_Step(field.stored, field.default))
                kind = field.type
            else:  # a member of a dict, or of JSON without a type
                steps.append(_Step(step, None))
                kind = kind.items or ANY
        try:
            assignments[name] = Assignment(name, steps, _json_of(kind, text, notation))
        except ValueError as error:
            raise UsageError(f"the field {name!r} {error}", hint="nothing was written") from None
    return list(assignments.values())


def _json_of(kind: Type, text: str, notation: Notation) -> bytes:
    is_literal = notation is Notation.ENCODED and text.startswith(('"', 'b"'))
    data = parse_literal(text) if is_literal else own_bytes(text)
    is_text = is_literal or notation is Notation.TEXT
    if kind.name == "any":
        if not is_text and (text == "None" or _is_json(data)):
            return b"null" if text == "None" else data
        kind = Type("str")
    if text in NONE_WORDS and (kind.name not in TEXT_TYPES or (kind.is_optional and not is_text)):
        return scalar_json(kind, parse_scalar(kind, None))
    if kind.name not in SINGLE_VALUES:
        if not _is_json(data):
            raise ValueError(f"must be {kind} in JSON, and not {data.decode(errors='replace')[:60]!r}")
        return data
    if kind.name not in TEXT_TYPES and len(spelled := spelled_parts(text) or ()) == 1:  # such as UUID("...")
        return scalar_json(kind, parse_scalar(kind, *spelled))
    return scalar_json(kind, parse_scalar(kind, data))


def _is_json(data: bytes) -> bool:
    try:
        json.loads(data.decode(), parse_int=str)
    except ValueError, RecursionError:
        return False
    return True


def patched(record: bytes, assignments: Sequence[Assignment]) -> bytes:
    """Return a stored record with these changes. The caller checks that the result fits the declaration."""
    for assignment in assignments:
        record = _assigned(record, assignment, 0)
    return record


def _assigned(data: bytes, assignment: Assignment, depth: int) -> bytes:
    try:
        fields = split_object(data)
    except Misfit:
        fields = None
    if fields is None:
        outer = ".".join(assignment.name.split(".")[:depth])
        problem = f"{f'the field {outer!r}' if outer else 'the stored value'} is no JSON object"
        hint = f"set {outer!r} as a whole" if outer else "put replaces the whole value"
        raise UsageError(f"{problem}, so {assignment.name!r} cannot be set", hint=hint)
    stored, default = assignment.steps[depth]
    if depth == len(assignment.steps) - 1:
        fields[stored] = assignment.value
    else:
        fields[stored] = _assigned(fields.get(stored, (default or "null").encode()), assignment, depth + 1)
    return joined_object(fields)

"""Converts protobuf messages to dicts and lists, for display."""

from typing import Any

ENUM_PREFIXES = ("ROOT_EVENT_", "PEER_ROLE_", "REGION_STATE_", "STORE_STATE_")


def message_values(message: Any) -> dict[str, Any]:
    """Return the fields that are set. Nested messages become dicts, and enums their lower-case names."""
    answer: dict[str, Any] = {}
    for field, value in message.ListFields():
        if field.message_type is not None and field.message_type.GetOptions().map_entry:
            answer[field.name] = dict(value)  # All maps in the protocol have scalar values.
            continue
        values = list(value) if field.is_repeated else [value]
        if field.message_type is not None:
            values = [message_values(item) for item in values]
        elif field.enum_type is not None:
            values = [_enum(field.enum_type.values_by_number[item].name) for item in values]
        answer[field.name] = values if field.is_repeated else values[0]
    return answer


def _enum(name: str) -> str:
    for prefix in ENUM_PREFIXES:
        if name.startswith(prefix):
            return name.removeprefix(prefix).lower().replace("_", "-")
    return name.lower()

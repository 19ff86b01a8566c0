"""Checks recorded histories: is there an order of events that explains every answer that a process received?

Pure. `records` parses the lines (docs/internals/formats/recorded_operations.md), and each of the other modules
checks one model.
"""

from collections.abc import Callable, Iterable

from nokv.errors import UsageError
from nokv.testing.histories import bank, list_append, registers, strict
from nokv.testing.histories.records import Finding, Record, read_records

__all__ = ["MODELS", "Finding", "Record", "check", "read_records"]

MODELS: dict[str, Callable[[list[Record]], Finding | None]] = {
    "register": registers.check,
    "bank": bank.check,
    "list-append": list_append.check,
    "strict": strict.check,
}


def check(lines: Iterable[str], model: str) -> tuple[int, Finding | None]:
    """Check a history against a model. Return the number of operations, and the first violation or None.

    Raises UsageError, naming the line, if a line is malformed.
    """
    if model not in MODELS:
        raise UsageError(f"no model {model!r}; there are {', '.join(MODELS)}")
    records = read_records(lines)
    return len(records), MODELS[model](records)

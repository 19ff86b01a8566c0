"""Records the operations of several clients on registers, and checks that the history is linearizable.

    history = History()
    call = history.begin(b"k", ("put", b"v1"))
    history.ok(call)              # or ok(call, value) for a get, or unknown(call), or refused(call)
    history.violation()           # None, or the key and the reason

Each key is a separate register. Written values must be unique, so that a read identifies the write that it saw. This
keeps the search short. A put with an unknown outcome is ignored if no read saw it, and otherwise must have happened
before the first such read returned. No read may see a refused put.
"""

import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from nokv.testing.histories.linearizability import Operation, find_violation, register_step

_METHOD = 0  # the position of "get" or "put" in the argument of an operation


@dataclass(slots=True)
class Call:
    """An operation that has begun, on the register `key`."""

    key: bytes
    operation: Operation


class History:
    """A history of operations. `now` must return monotonic nanoseconds. Not thread-safe."""

    def __init__(self, now: Callable[[], int] = time.monotonic_ns) -> None:
        self.now = now
        self.outcomes: Counter[str] = Counter()
        self._done: dict[bytes, list[Operation]] = {}
        self._acknowledged: list[int] = []  # start times of acknowledged writes, in order of completion

    def begin(self, key: bytes, argument: tuple[Any, ...], process: int = 0) -> Call:
        """Note the start of an operation. `argument` is its method and values, such as ("put", b"v1") or ("get",)."""
        return Call(key, Operation(self.now(), argument, process=process))

    def ok(self, call: Call, result: bytes | None = None) -> None:
        """Record that `call` has succeeded now. `result` is the value that a get has returned."""
        call.operation.ret = self.now()
        call.operation.result = result
        self._record(call, "ok")
        if call.operation.argument[_METHOD] != "get":
            self._acknowledged.append(call.operation.call)

    def unknown(self, call: Call) -> None:
        """Record that `call` may have taken effect, may do so later, or may never do so."""
        self._record(call, "unknown")

    def refused(self, call: Call) -> None:
        """Record that `call` had no effect and never will."""
        self.outcomes[f"{call.operation.argument[_METHOD]} refused"] += 1

    def acknowledged_since(self, time_ns: int) -> bool:
        """Return True if one of the last 64 acknowledged writes was started after `time_ns`."""
        return any(call > time_ns for call in self._acknowledged[-64:])

    def _record(self, call: Call, outcome: str) -> None:
        self.outcomes[f"{call.operation.argument[_METHOD]} {outcome}"] += 1
        self._done.setdefault(call.key, []).append(call.operation)

    def operations(self, key: bytes) -> list[Operation]:
        """Return the operations on `key` that the search must consider."""
        done = self._done.get(key, [])
        first_read: dict[bytes, int] = {}  # for each value, the earliest time at which a read has returned it
        for operation in done:
            if operation.argument[_METHOD] == "get" and operation.ret is not None and operation.result is not None:
                first_read[operation.result] = min(operation.ret, first_read.get(operation.result, operation.ret))

        # An operation without `ret` has an unknown outcome. Such a get says nothing, so it is left out.
        considered = []
        for operation in done:
            method, *values = operation.argument
            if operation.ret is not None or method not in ("get", "put"):
                considered.append(operation)
            elif method == "put" and values[0] in first_read:  # its outcome was unknown, but a read has seen it
                considered.append(replace(operation, ret=max(operation.call, first_read[values[0]])))
        return considered

    def violation(self) -> str | None:
        """Return the first key whose history is not linearizable, with the reason, or None if there is none."""
        for key in sorted(self._done):
            operations = self.operations(key)
            why = find_violation(operations, register_step, None)  # A register begins without a value.
            if why is not None:
                return f"key {key!r}: {why}"
        return None

"""Reads the code of a function: a digest of it, and what it does with the variables that it captures. Pure.

A function that counts its calls changes a captured value with each call, so that value cannot be part of its keys. This
module finds such *tallies*: the targets of statements like `count += 1`, `calls.append(x)` and `self.stats["n"] += 1`.
It also finds what the code reads. A tally that is read can reach the result, so it is a value like any other.
An instruction that it does not recognise counts as a read. That can cost a miss, but cannot give a wrong result.
"""

from __future__ import annotations

import dis
import functools
import hashlib
import re
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterator
from types import CodeType

__all__ = ["Usage", "code_digest", "usage_of"]

# In another class, a method such as `add` may compute a result.
_TALLY_TYPES = frozenset({type(None), bool, int, float, str, list, set, dict, deque, Counter, OrderedDict, defaultdict})
_APPENDERS = ("append", "appendleft", "extend", "add")
_REFLECTION = frozenset({"locals", "vars", "eval", "exec", "_getframe", "currentframe"})  # these can read any variable
_SKIPPED = ("EXTENDED_ARG", "NOP", "NOT_TAKEN")
_CODES_MAX = 1024

# Each instruction becomes one letter, so that a regular expression can describe a statement. Besides these, "+" is an
# addition, "=" an operator such as `+=`, "b" a subscript, "m" the lookup of a method in _APPENDERS, and "?" the rest.
_LETTERS = {
    "LOAD_DEREF": "V",
    "LOAD_FAST": "V",
    "LOAD_FAST_BORROW": "V",
    "LOAD_FAST_CHECK": "V",
    "LOAD_CLOSURE": "V",
    "LOAD_FROM_DICT_OR_DEREF": "V",
    "LOAD_FAST_AND_CLEAR": "V",
    "LOAD_ATTR": "A",
    "LOAD_CONST": "K",
    "LOAD_SMALL_INT": "K",
    "LOAD_COMMON_CONSTANT": "K",
    "LOAD_GLOBAL": "G",
    "STORE_DEREF": "S",
    "STORE_ATTR": "T",
    "STORE_SUBSCR": "U",
    "BUILD_TUPLE": "t",
    "COPY": "c",
    "PUSH_NULL": "N",
    "CALL": "C",
}
_STEP = re.compile("A|Kb")  # `.name` or `["name"]`
_ADDS_TO_ITEM = re.compile("[VKG]A*(?:(?:[VKG]A*)+t)?cc")  # `[key] += ...` or `[key, other] += ...`
_STORES_ITEM = re.compile("[VKG]A*U")  # `[key] = ...`
# These follow the first `calls` in `calls = calls + 1` or `calls[key] = calls[key] + 1`, and in the form with `get`.
_SUM = re.compile("(?:[VKG]A*b)?[VK][+]")
_SUM_OF_GET = re.compile("(?:[VKG]A*)+C+[VK][+]")


class Usage:
    """What code does with one object, and with the attributes and items of it that the code names."""

    __slots__ = ("is_called", "is_read", "is_tally", "parts")

    def __init__(self, *, is_read: bool = False, is_called: bool = False) -> None:
        self.is_tally = False
        """The code adds to the object, or replaces it."""
        self.is_read = is_read
        """The code uses the object as a whole, for example as an argument, so it may read any part of it."""
        self.is_called = is_called
        self.parts: dict[str, Usage] = {}

    def part(self, *names: str) -> Usage:
        """Return the usage at the end of a path of attributes or items, and add it if it is missing."""
        return self.parts.setdefault(names[0], Usage()).part(*names[1:]) if names else self

    def include(self, other: Usage) -> None:
        """Add what other code does with the same object."""
        self.is_tally |= other.is_tally
        self.is_read |= other.is_read
        self.is_called |= other.is_called
        for name, part in other.parts.items():
            self.part(name).include(part)

    def only_counts_in(self, value: object) -> bool:
        """Return True if `value` is a tally that cannot reach the result."""
        return self.is_tally and type(value) in _TALLY_TYPES and not self._reads()

    def _reads(self) -> bool:
        return self.is_read or self.is_called or any(part._reads() for part in self.parts.values())

    def __repr__(self) -> str:
        return f"Usage({self.is_tally}, {self.is_read}, {self.is_called}, {self.parts})"


def code_digest(code: CodeType) -> str:
    """Return a hash of the instructions and constants, which does not depend on the file, the lines or the comments."""
    instructions, constants = _without_class_line(code)
    parts = (
        sys.implementation.cache_tag,
        (instructions, code.co_exceptiontable, code.co_flags),
        (code.co_argcount, code.co_posonlyargcount, code.co_kwonlyargcount),
        (code.co_names, code.co_varnames, code.co_freevars, code.co_cellvars),
        _constant(constants),
    )
    return hashlib.sha256(repr(parts).encode()).hexdigest()


def _without_class_line(code: CodeType) -> tuple[object, object]:
    """Return the instructions and the constants of `code`, without the line number that a class body stores.

    A large number takes a place in `co_consts`, so the constants are listed in the order of their use."""
    instructions = list(dis.get_instructions(code)) if "__firstlineno__" in code.co_names else []
    for place, each in enumerate(instructions):
        if (each.opname, each.argval) == ("STORE_NAME", "__firstlineno__"):
            del instructions[place - 1]
            return (
                [(each.opname, None if each.opcode in dis.hasconst else each.arg) for each in instructions],
                tuple(each.argval for each in instructions if each.opcode in dis.hasconst),
            )
    return code.co_code, code.co_consts


def _constant(value: object) -> str:
    if isinstance(value, CodeType):
        return code_digest(value)
    if isinstance(value, tuple):
        return f"({','.join(map(_constant, value))})"
    if isinstance(value, frozenset):  # Its order differs between processes.
        return f"{{{','.join(sorted(map(_constant, value)))}}}"
    return hex(value) if type(value) is int else repr(value)  # `repr` refuses a very long integer


@functools.lru_cache(maxsize=_CODES_MAX)
def usage_of(code: CodeType) -> Usage:
    """Return a Usage whose parts are the variables of `code`. The caller must not change it."""
    instructions = list(_instructions(code))
    letters = "".join(letter for letter, _ in instructions)
    operands = [operand for _, operand in instructions]
    variables = Usage()
    for place, (letter, name) in enumerate(instructions):
        if letter == "V":
            _note_load(variables, letters, operands, place)
        elif letter == "S":
            variables.part(str(name)).is_tally = True

    for inner in code.co_consts:  # nested functions and comprehensions
        if isinstance(inner, CodeType):
            for name in inner.co_freevars:
                variables.part(name).include(usage_of(inner).parts.get(name, Usage()))
    if not _REFLECTION.isdisjoint(code.co_names):
        for name in (*code.co_varnames, *code.co_freevars, *code.co_cellvars):
            variables.part(name).is_read = True
    if "super" in code.co_names and code.co_argcount:  # It finds `self` by itself.
        variables.part(code.co_varnames[0]).is_read = True
    return variables


def _note_load(variables: Usage, letters: str, operands: list[object], start: int) -> None:
    """Add the expression that begins with the load of a variable at `start` to the usage of the variables."""
    path, place = _path(letters, operands, start)
    if (tally := _tally(letters, operands, start)) is not None:
        variables.part(*tally).is_tally = True
        if letters[place] == "m":  # In a class of the program, this is an ordinary method.
            variables.part(*path, str(operands[place]))
    elif letters[place] == "N":  # A call pushes a NULL after the object that it calls.
        variables.part(*path).is_called = True
    elif not _feeds_itself(path, letters, operands, place):
        variables.part(*path).is_read = True


def _path(letters: str, operands: list[object], start: int) -> tuple[list[str], int]:
    """Return the names in an expression such as `self.stats["calls"]`, and the place of the instruction after it.
    Code ends with a return, so there always is one."""
    path, place = [str(operands[start])], start + 1
    while (step := _STEP.match(letters, place)) and isinstance(name := operands[place], str):
        path.append(name)
        place = step.end()
    return path, place


def _tally(letters: str, operands: list[object], start: int) -> list[str] | None:
    """Return the path of the tally that the expression at `start` advances, or None."""
    path, place = _path(letters, operands, start)
    stores_sum, operand = letters[start - 1] == "+", operands[place]
    if letters[place] == "m":  # `calls.append(x)`
        return path
    if _ADDS_TO_ITEM.match(letters, place) or (stores_sum and _STORES_ITEM.match(letters, place)):
        return [*path, operand] if letters.startswith(("Kc", "KU"), place) and isinstance(operand, str) else path
    if letters.startswith("cA", place):  # `self.calls += 1`
        return [*path, str(operands[place + 1])]
    if stores_sum and letters[place] == "T":  # `self.calls = self.calls + 1`
        return [*path, str(operand)]
    return None


def _feeds_itself(path: list[str], letters: str, operands: list[object], place: int) -> bool:
    """Return True if what was loaded from `path` only goes into a sum, from `place` on, that is stored there again."""
    if path[-1] == "get" and (addition := _SUM_OF_GET.match(letters, place)):
        path = path[:-1]
    elif not (addition := _SUM.match(letters, place)):
        return False
    store = addition.end()
    if letters[store] == "S":
        return path == [operands[store]]
    if letters[store] != "V" or letters[_path(letters, operands, store)[1]] == "m":
        return False
    tally = _tally(letters, operands, store)
    # `calls["a"] = calls.get("a", 0) + 1` names its item only in the store.
    return tally == path or (addition.re is _SUM_OF_GET and tally == [*path, operands[place]])


def _instructions(code: CodeType) -> Iterator[tuple[str, object]]:
    """Yield the letter and the operand of each instruction."""
    instructions = list(dis.get_instructions(code))
    # The load and the store of `count += x` have the same place in the source. That load is no read.
    stores = {each.positions for each in instructions if each.opname == "STORE_DEREF"}
    for instruction in instructions:
        name, operand = instruction.opname, instruction.argval
        if name in _SKIPPED:
            continue
        if "FAST" in name and isinstance(operand, tuple):  # One instruction may stand for two.
            for half, variable in zip(re.findall("LOAD|STORE", name), operand, strict=True):
                yield "V" if half == "LOAD" else "?", variable
        elif name == "LOAD_DEREF" and (span := instruction.positions) in stores and span and span.col_offset:
            yield "?", None
        elif name == "BINARY_OP":
            symbol = instruction.argrepr
            yield "=" if symbol.endswith("=") else {"+": "+", "[]": "b"}.get(symbol, "?"), None
        else:
            letter = _LETTERS.get(name, "?")
            yield "m" if letter == "A" and operand in _APPENDERS else letter, operand

"""Reads the code of a function: a digest of it, and what it does with the variables that it captures. Pure.

A function that counts its calls changes a captured value with each call, so that value cannot be part of its keys. This
module finds such *tallies*: the targets of statements like `count += 1`, `calls.append(x)` and `self.stats["n"] += 1`.
An instruction that it does not recognise counts as a read. That can cost a miss, but cannot give a wrong result.
"""

from __future__ import annotations

import dis
import functools
import hashlib
import re
import sys
from collections import deque
from collections.abc import Iterator
from types import CodeType

__all__ = ["TALLY_TYPES", "Usage", "code_digest", "usage_of"]

TALLY_TYPES = (int, float, str, list, set, dict, deque)
"""The types of tallies. In another class, a method such as `add` may compute a result."""

_APPENDERS = ("append", "appendleft", "extend", "add")
_REFLECTION = frozenset({"locals", "vars", "eval", "exec", "_getframe", "currentframe"})  # these can read any variable
_SKIPPED = ("EXTENDED_ARG", "NOP", "NOT_TAKEN")
_CODES_MAX = 1024

# Each instruction becomes one letter, so that a regular expression can describe a statement. Besides these, "+" is an
# addition, "=" an operator such as `+=`, "m" the lookup of a method in _APPENDERS, and "?" anything else.
_LETTERS = {
    "LOAD_DEREF": "V",
    "LOAD_FAST": "V",
    "LOAD_FAST_BORROW": "V",
    "LOAD_FAST_CHECK": "V",
    "LOAD_CLOSURE": "V",
    "LOAD_CLASSDEREF": "V",
    "LOAD_FROM_DICT_OR_DEREF": "V",
    "LOAD_FAST_AND_CLEAR": "V",
    "LOAD_ATTR": "A",
    "LOAD_METHOD": "A",
    "LOAD_CONST": "K",
    "LOAD_SMALL_INT": "K",
    "LOAD_GLOBAL": "G",
    "STORE_DEREF": "S",
    "STORE_ATTR": "T",
    "STORE_SUBSCR": "U",
    "BINARY_SUBSCR": "b",
    "BUILD_TUPLE": "t",
    "COPY": "c",
}
_STEP = re.compile("A|Kb")  # `.name` or `["name"]`
_ADDS_TO_ITEM = re.compile("[VKG]A*(?:(?:[VKG]A*)+t)?cc")  # `[key] += ...` or `[key, other] += ...`
_STORES_ITEM = re.compile("[VKG]A*U")  # `[key] = ...`
_ADDS_TO_ITSELF = re.compile("[VK][+=]S")  # what follows the first `count` in `count += 1`


class Usage:
    """What code does with one object, and with the attributes and items of it that the code names."""

    __slots__ = ("is_read", "is_tally", "is_written", "parts")

    def __init__(self) -> None:
        self.is_tally = False
        # These two are known only for a variable. A statement that merely advances a tally is no read.
        self.is_read = False
        self.is_written = False
        self.parts: dict[str, Usage] = {}

    def part(self, name: str) -> Usage:
        """Return the usage of an attribute or an item, and add it if it is missing."""
        return self.parts.setdefault(name, Usage())

    def include(self, other: Usage) -> None:
        """Add what other code does with the same object."""
        self.is_tally |= other.is_tally
        self.is_read |= other.is_read
        self.is_written |= other.is_written
        for name, part in other.parts.items():
            self.part(name).include(part)


def code_digest(code: CodeType) -> str:
    """Return a hash of the instructions and constants, which does not depend on the file, the lines or the comments."""
    parts = (
        sys.implementation.cache_tag,
        (code.co_code, code.co_exceptiontable, code.co_flags),
        (code.co_argcount, code.co_posonlyargcount, code.co_kwonlyargcount),
        (code.co_names, code.co_varnames, code.co_freevars, code.co_cellvars),
        _constant(code.co_consts),
    )
    return hashlib.sha256(repr(parts).encode()).hexdigest()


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
            _note_load(variables.part(str(name)), letters, operands, place)
        elif letter == "S":
            variable = variables.part(str(name))
            variable.is_written = True
            variable.is_tally |= letters[place - 1] in "+=" and name in code.co_freevars

    for inner in code.co_consts:  # nested functions and comprehensions
        if isinstance(inner, CodeType):
            for name in inner.co_freevars:
                variables.part(name).include(usage_of(inner).parts.get(name, Usage()))
    if not _REFLECTION.isdisjoint(code.co_names):
        for name in (*code.co_varnames, *code.co_freevars, *code.co_cellvars):
            variables.part(name).is_read = True
    return variables


def _note_load(variable: Usage, letters: str, operands: list[object], start: int) -> None:
    """Add the expression that begins with the load of a variable at `start` to that variable's usage."""
    # 1. Follow the attributes and the constant keys, as in `self.stats["calls"]`.
    target, place = variable, start + 1
    while (step := _STEP.match(letters, place)) and isinstance(name := operands[place], str):
        target, place = target.part(name), step.end()
    is_direct = target is variable

    # 2. See what happens to the object at the end of that path.
    stores_sum = letters[start - 1 : start] == "+"
    operand = operands[place]  # Code ends with a return, so there always is a next instruction.
    if letters[place] == "m":  # `calls.append(x)`
        target.is_tally = True
        target.part(str(operand))  # In a class of the program, this is an ordinary method.
    elif _ADDS_TO_ITEM.match(letters, place) or (stores_sum and _STORES_ITEM.match(letters, place)):
        is_named = letters.startswith(("Kc", "KU"), place) and isinstance(operand, str)
        (target.part(str(operand)) if is_named else target).is_tally = True
    elif letters.startswith("cA", place):  # `self.calls += 1`
        target.part(str(operands[place + 1])).is_tally = True
        is_direct = False
    elif stores_sum and letters[place] == "T":  # `self.calls = self.calls + 1`
        target.part(str(operand)).is_tally = True
        is_direct = False
    elif not (_ADDS_TO_ITSELF.match(letters, place) and operands[place + 2] == operands[start]):
        is_direct = False
    variable.is_written |= is_direct
    variable.is_read |= not is_direct


def _instructions(code: CodeType) -> Iterator[tuple[str, object]]:
    """Yield the letter and the operand of each instruction."""
    for instruction in dis.get_instructions(code):
        name, operand = instruction.opname, instruction.argval
        if name in _SKIPPED:
            continue
        if "FAST" in name and isinstance(operand, tuple):  # Since Python 3.13, one instruction may stand for two.
            for half, variable in zip(re.findall("LOAD|STORE", name), operand, strict=True):
                yield "V" if half == "LOAD" else "?", variable
        elif name == "BINARY_OP":
            symbol = instruction.argrepr
            yield "=" if symbol.endswith("=") else {"+": "+", "[]": "b"}.get(symbol, "?"), None
        else:
            letter = _LETTERS.get(name, "?")
            yield "m" if letter == "A" and operand in _APPENDERS else letter, operand

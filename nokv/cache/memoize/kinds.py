"""What a fingerprint needs to know about a class or a function: who wrote it, and where it keeps state."""

from __future__ import annotations

import functools
import inspect
import sys
import threading
from dataclasses import dataclass
from types import BuiltinFunctionType, FunctionType, MemberDescriptorType
from typing import Any, cast

from nokv.cache.memoize.bytecode import Usage, usage_of

__all__ = ["Kind", "is_library", "is_published", "kind_of", "package_of", "read_whole", "self_usage", "with_methods"]

_IMMUTABLE_TYPE = 1 << 8  # Py_TPFLAGS_IMMUTABLETYPE
_RECORD_MARKS = ("__dataclass_fields__", "__struct_fields__", "__attrs_attrs__", "__pydantic_fields_set__")
_PICKLE_HOOKS = ("__reduce_ex__", "__reduce__", "__getstate__")
_HOLDERS = frozenset(
    {"types.SimpleNamespace", "argparse.Namespace", "os._Environ"}
    | {"collections.ChainMap", "collections.UserDict", "collections.UserList"}
)
_CLASSES_MAX = 1024


@dataclass(frozen=True, slots=True)
class Kind:
    """The facts about one class."""

    package: str
    slots: tuple[MemberDescriptorType, ...]
    is_compiled: bool
    """The class or a base is not written in Python, so its objects have state outside their attributes."""
    is_record: bool
    """It is a dataclass, an attrs class, a msgspec struct or a pydantic model."""
    is_holder: bool
    """It comes with Python, and has no state but what the program has put into it. A subclass may be a service."""
    has_dict: bool
    has_equality: bool
    has_pickle_hook: bool
    has_methods: bool

    def attributes(self, value: object) -> dict[str, Any]:
        """Return the attributes that are set in an object's slots and in its `__dict__`. No `__getattr__` is called."""
        found = {}
        for slot in self.slots:
            try:
                found[slot.__name__] = slot.__get__(value)
            except AttributeError:
                continue
        if issubclass(type(value), threading.local):  # It has a `__dict__` for each thread.
            found.update(vars(value))
        elif self.has_dict:
            found.update(object.__getattribute__(value, "__dict__"))
        return found


@functools.lru_cache(maxsize=_CLASSES_MAX)
def kind_of(cls: Any) -> Kind:
    """Return the facts about a class."""
    bases = cls.__mro__[:-1]
    is_struct = hasattr(cls, "__struct_fields__")  # Its base is compiled, but has no state of its own.
    slots = {
        name: member
        for base in reversed(bases)
        if is_struct or "__slots__" in vars(base)
        for name, member in vars(base).items()
        if isinstance(member, MemberDescriptorType) and name not in ("__dict__", "__weakref__")
    }
    is_compiled = not is_struct and (cls is object or any(map(_is_compiled, bases)))
    return Kind(
        package=package_of(cls.__module__),
        slots=tuple(slots.values()),
        is_compiled=is_compiled,
        is_record=not is_compiled and any(hasattr(cls, mark) for mark in _RECORD_MARKS),
        is_holder=f"{cls.__module__}.{cls.__qualname__}" in _HOLDERS,
        has_dict=bool(cls.__dictoffset__) or issubclass(cls, threading.local),
        has_equality=any("__eq__" in vars(base) for base in bases),
        has_pickle_hook=any(hook in vars(base) for base in bases for hook in _PICKLE_HOOKS),
        has_methods=any(name == "__call__" or not name.startswith("__") for base in bases for name in vars(base)),
    )


def _is_compiled(cls: type) -> bool:
    if cls.__module__ == "typing" and cls.__name__ == "Generic":  # It is compiled, but has no state.
        return False
    return bool(cls.__flags__ & _IMMUTABLE_TYPE) or isinstance(vars(cls).get("__new__"), BuiltinFunctionType)


def package_of(module: object) -> str:
    """Return the top-level package of the module with this name."""
    return str(module).partition(".")[0]


def is_library(module: object, own_package: str) -> bool:
    """Return True if the module with this name belongs to Python or to an installed package other than the program."""
    package = package_of(module)
    if package in (own_package, "__main__", "__mp_main__"):
        return False
    if package in sys.stdlib_module_names or package == "nokv":
        return True
    return "-packages" in str(getattr(sys.modules.get(str(module)), "__dict__", {}).get("__file__"))


def is_published(value: Any, *, wrapped: bool = False) -> bool:
    """Return True if a function is the one that its module has under its name. With `wrapped`, further decorators may
    stand in between."""
    found: object = sys.modules.get(getattr(value, "__module__", None) or "")
    for part in str(getattr(value, "__qualname__", "")).split("."):
        found = getattr(found, "__dict__", {}).get(part)
    if wrapped and found is not None:
        found = inspect.unwrap(cast("Any", found), stop=lambda wrapper: wrapper is value)
    return found is value


def self_usage(method: object) -> Usage:
    """Return what a method, and the functions that it wraps, do with their first argument."""
    usage = Usage()
    while isinstance(method, FunctionType):
        code, method = method.__code__, vars(method).get("__wrapped__")
        if code.co_argcount:
            usage.include(usage_of(code).parts.get(code.co_varnames[0], Usage()))
        elif method is None:  # It gets the object in `*args`.
            usage.is_read = True
    usage.is_read |= method is not None  # What it does cannot be seen.
    return usage


@functools.lru_cache(maxsize=_CLASSES_MAX)
def read_whole(usage: Usage) -> Usage:
    """Return `usage` of an object that other code may read in any way."""
    whole = Usage(is_read=True)
    whole.include(usage)
    return whole


@functools.lru_cache(maxsize=_CLASSES_MAX)
def with_methods(usage: Usage, cls: Any) -> Usage:
    """Return `usage` of an object of this class, together with what the methods that it names do with the object."""
    whole, followed = Usage(), set[str]()
    whole.include(usage)
    while names := {*whole.parts, *(["__call__"] if whole.is_called else [])} - followed:
        followed |= names
        for base in cls.__mro__:
            for member in map(vars(base).get, names):
                is_passive = isinstance(member, MemberDescriptorType | staticmethod | classmethod)
                if hasattr(type(member), "__get__") and not is_passive:
                    whole.include(self_usage(member.fget if isinstance(member, property) else member))
    # `table[key](x)` looks like a call of `table`, and `table[key] += 1` like a tally.
    whole.is_read |= (whole.is_called or whole.is_tally) and hasattr(cls, "__getitem__")
    return whole

"""What a fingerprint needs to know about a class: where its objects keep their state, and whether that can change."""

import functools
import threading
from dataclasses import dataclass
from types import BuiltinFunctionType, MemberDescriptorType
from typing import Any

_IMMUTABLE_TYPE = 1 << 8  # Py_TPFLAGS_IMMUTABLETYPE
_RECORD_MARKS = ("__dataclass_fields__", "__struct_fields__", "__attrs_attrs__", "__pydantic_fields_set__")
_PICKLE_HOOKS = ("__reduce_ex__", "__reduce__", "__getstate__")
_CLASSES_MAX = 1024


@dataclass(frozen=True, slots=True)
class Kind:
    """The facts about one class."""

    slots: tuple[MemberDescriptorType, ...]
    has_dict: bool
    is_compiled: bool
    """The class or a base is not written in Python, so its objects have state outside their attributes."""
    is_record: bool
    """It is a dataclass, an attrs class, a msgspec struct or a pydantic model."""
    is_mutable: bool
    """Its objects have no hash, or keep their state in attributes and are hashed by their identity."""
    is_handle: bool
    """It is one of NoKV's own, whose attributes say nothing about the data behind it."""
    is_bare: bool
    """It has neither methods nor a comparison, as is usual for a sentinel."""
    has_own_pickle_hook: bool
    """The package that defines the class has chosen what pickle stores."""

    def attributes(self, value: object) -> dict[str, Any]:
        """Return the attributes that are set in an object's slots and in its `__dict__`. No `__getattr__` is called."""
        found = {}
        for slot in self.slots:
            try:
                found[slot.__name__] = slot.__get__(value)
            except AttributeError:
                continue
        if self.has_dict:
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
    names = {name for base in bases for name in vars(base)}
    own_names = {name for base in bases if _package(base) == _package(cls) for name in vars(base)}
    return Kind(
        slots=tuple(slots.values()),
        has_dict=bool(cls.__dictoffset__) and not issubclass(cls, threading.local),
        is_compiled=is_compiled,
        is_record=not is_compiled and any(hasattr(cls, mark) for mark in _RECORD_MARKS),
        is_mutable=_is_mutable(cls, is_compiled=is_compiled),
        is_handle=_package(cls) == "nokv",
        is_bare=not is_compiled and all(name[:2] == "__" and name not in ("__call__", "__eq__") for name in names),
        has_own_pickle_hook=not own_names.isdisjoint(_PICKLE_HOOKS),
    )


def _is_mutable(cls: Any, *, is_compiled: bool) -> bool:
    if hasattr(cls, "__dataclass_params__"):
        return not cls.__dataclass_params__.frozen
    return cls.__hash__ is None or (cls.__hash__ is object.__hash__ and not is_compiled)


def _is_compiled(cls: type) -> bool:
    if cls.__module__ == "typing" and cls.__name__ == "Generic":  # It is compiled, but has no state.
        return False
    return bool(cls.__flags__ & _IMMUTABLE_TYPE) or isinstance(vars(cls).get("__new__"), BuiltinFunctionType)


def _package(cls: type) -> str:
    return str(cls.__module__).partition(".")[0]

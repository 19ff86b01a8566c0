"""Turns values, including functions, into texts.

Two objects get the same text only if they have the same exact class and the same state, at every depth. Neither `==`
nor a serializer is asked, because both call things equal that a function can tell apart. A second reference to a
mutable object differs from a copy of it. Equal objects normally get the same text in every process. Where they do not,
the price is a miss. An object whose state cannot be read, such as a connection, has no text.

A text is never parsed, so it only has to be unambiguous. Long texts are replaced by their hashes.
"""

import copyreg
import enum
import functools
import hashlib
import logging
import marshal
import struct
import sys
from collections.abc import Callable, Collection
from itertools import chain, count
from operator import attrgetter
from string.templatelib import Interpolation, Template
from types import BuiltinFunctionType, FunctionType, MappingProxyType, MethodType, ModuleType
from typing import Any, NoDefault, NoReturn, ParamSpec, TypeAliasType, TypeVar, TypeVarTuple

from nokv.cache.classes import argument_name, class_name
from nokv.cache.codec import SCALARS
from nokv.cache.memoize.functions import layers_of
from nokv.cache.memoize.kinds import Kind, kind_of
from nokv.cache.objects import standard_parts
from nokv.errors import UsageError

TEXT_CHARACTERS_MAX = 200  # a longer text is replaced by its hash
COLUMN_ITEMS_MIN = 16  # a collection of this size is taken apart class by class, instead of item by item

_MARSHAL_VERSION = 2  # Later versions of that format depend on which objects are shared or interned.
_PICKLE_PROTOCOL = 4
_FUNCTION_TYPES = (FunctionType, MethodType, BuiltinFunctionType, functools.partial, type(functools.cache(len)))
_SPECIAL_FORM = type(NoReturn)  # `typing` has no public name for the class of `Final`, `Literal` and the like
_SINGLETON_TYPES = frozenset(map(type, (..., NotImplemented, NoDefault, functools.Placeholder)))
_SHOWN_BY_REPR = ("datetime:date", "datetime:timedelta", "decimal:Decimal", "uuid:UUID")
_LOCKS = ("_thread:lock", "_thread:RLock")  # They hold no data.
# These are more than the names that `repr` and pickle give. Python evaluates the listed parts of them on first use.
_TYPE_DEFINITIONS: dict[type, tuple[str, ...]] = {
    TypeAliasType: ("value",),
    TypeVar: ("bound", "constraints", "default"),
    TypeVarTuple: ("default",),
    ParamSpec: ("default",),
}
# These show the contents of another object. Each function returns those contents.
_VIEWS: dict[type, Callable[[Any], Any]] = {
    MappingProxyType: dict,
    type({}.keys()): list,
    type({}.values()): list,
    type({}.items()): list,
    memoryview: lambda view: (view.format, view.shape, view.tobytes()),
    Template: attrgetter("strings", "interpolations"),
    Interpolation: attrgetter("value", "expression", "conversion", "format_spec"),
}


def shortened(text: str) -> str:
    """Return `text`, or its hash if it is long."""
    return text if len(text) <= TEXT_CHARACTERS_MAX else _hashed(text.encode(errors="surrogatepass"))


def _hashed(data: bytes) -> str:
    return f"#{hashlib.sha256(data).hexdigest()}"


class Fingerprint:
    """Makes the texts for one key in `cache`. With `only_immutable`, no mutable object has a text."""

    def __init__(self, cache: object, *, only_immutable: bool = False) -> None:
        self._cache = cache
        self._only_immutable = only_immutable
        # The text of each object by its id, so that a shared object is read once and a cycle ends. The object is kept,
        # so that no other one gets its id.
        self._texts: dict[int, tuple[object, str]] = {}
        self._numbers: dict[int, int] = {}  # of the mutable objects by their ids, in the order in which they were met
        self._in_columns: set[int] = set()  # the ids of the other objects that `_columns` has taken apart
        self._kept: list[object] = []  # the objects that are not in `_texts`, but whose ids are in use
        self._class_names: dict[type, str] = {}

    # -- values -------------------------------------------------------------------------------------------------------
    def text(self, value: Any) -> str:
        """Return the text of an object. Raise UsageError, or any error of its class, if it has none."""
        cls: Any = type(value)
        if cls in SCALARS:
            if cls is float and value != value:  # `repr` hides the sign of a NaN
                return f"nan({struct.pack('>d', value).hex()})"
            if (cls is str or cls is bytes) and len(value) > TEXT_CHARACTERS_MAX:
                return _hashed(marshal.dumps(value, _MARSHAL_VERSION))
            return repr(value)
        key, number = id(value), self._numbers.get(id(value))
        if (known := self._texts.get(key)) is not None:
            return known[1] if number is None else f"@{number}:{known[1]}"

        self._texts[key] = value, f"@{len(self._texts)}"  # for the references to it from within itself
        if number is None and kind_of(cls).is_mutable and not self._only_immutable:
            self._numbers[key] = len(self._numbers)
        numbered = len(self._numbers)
        try:
            text = shortened(self._compound(value))
        except Exception:
            del self._texts[key]
            raise
        self._texts[key] = value, text
        if len(self._numbers) > numbered and issubclass(cls, tuple):  # Its next text must show what it shares.
            self._kept.append(self._texts.pop(key))
        return text if number is None else f"@{number}:{text}"

    def _compound(self, value: Any) -> str:
        """Return the text of an object that is no scalar."""
        # 1. Code, and the objects that a name identifies
        cls: Any = type(value)
        if cls is tuple:
            return f"({self._items(value)})"
        if cls in _FUNCTION_TYPES:
            return self.function(value, is_value=True)
        if issubclass(cls, type):
            return f"class({self._class_name(value)})"
        if issubclass(cls, ModuleType) and sys.modules.get(name := value.__name__) is value:
            return f"module({name})"
        if issubclass(cls, enum.Enum):
            return f"{self._class_name(cls)}({value._name_!r},{self.text(value._value_)})"
        if issubclass(cls, logging.Logger):
            return f"logger({value.name!r})"
        if cls in _TYPE_DEFINITIONS:
            return self._type_definition(value)
        if cls in _SINGLETON_TYPES or issubclass(cls, _SPECIAL_FORM):
            return repr(value)
        if value is self._cache:
            return "cache"

        # 2. Collections and the other standard types
        parts, kind = standard_parts(value), kind_of(cls)
        has_hidden_state = parts is None and cls.__hash__ is object.__hash__ and not callable(value)
        if self._only_immutable and (kind.is_mutable or has_hidden_state):
            raise _refusal(value)
        if cls is frozenset or cls is set:
            return f"{cls.__name__}{{{','.join(sorted(map(self.text, value)))}}}"
        if cls is list:
            return f"[{self._items(value)}]"
        if cls is dict:
            return self._members(value)
        if parts is not None:
            if cls.__name__ == "frozendict":  # Its part is a dict, which would count as mutable.
                return f"frozendict({self._members(dict(value))},)"
            if not kind.is_mutable:
                return f"{cls.__name__}({self._items(parts)})"
            items = [self._members(dict(value.items()))] if issubclass(cls, dict) else parts
            return f"{cls.__name__}({self._items(items)}){self._attributes(value, kind)}"

        # 3. All others
        if class_name(cls) in _LOCKS:
            return "lock"
        if cls in _VIEWS:
            return f"{cls.__name__}({self.text(_VIEWS[cls](value))})"
        return self._state(value, kind)

    def _items(self, items: Collection[Any]) -> str:
        if len(items) >= COLUMN_ITEMS_MIN:
            return self._column(list(items))
        return "".join([f"{self.text(item)}," for item in items])

    def _members(self, members: dict[Any, Any]) -> str:
        """Return the text of the items or attributes of an object, in their order."""
        members = members.copy()  # Another thread may change it.
        if len(members) >= COLUMN_ITEMS_MIN:
            return f"{{{self._column(list(members))}:{self._column(list(members.values()))}}}"
        return f"{{{','.join([f'{self.text(key)}:{self.text(item)}' for key, item in members.items()])}}}"

    def _attributes(self, value: object, kind: Kind) -> str:
        attributes = kind.attributes(value)
        if self._only_immutable and "__pydantic_fields_set__" in attributes:  # It is a set even in a frozen model.
            attributes["__pydantic_fields_set__"] = frozenset(attributes["__pydantic_fields_set__"])
        return self._members(attributes) if attributes else ""

    def _class_name(self, cls: type) -> str:
        if cls not in self._class_names:
            self._class_names[cls] = argument_name(cls)
        return self._class_names[cls]

    def _type_definition(self, value: Any) -> str:
        """Return the text of a type parameter, or of the alias of a `type` statement."""
        parts = [repr(value), getattr(value, "__type_params__", ())]
        for name in _TYPE_DEFINITIONS[type(value)]:
            try:
                parts.append(getattr(value, f"__{name}__"))
            except NameError:  # A name is imported only for type checkers.
                parts.append(getattr(value, f"evaluate_{name}"))
        return f"{type(value).__name__}({self._items(parts)})"

    # -- large collections --------------------------------------------------------------------------------------------
    def _column(self, items: list[Any]) -> str:
        """Return the text of many items. A Python call for each would make a hit many times slower, so all objects of
        one class are taken apart together, into one column of values for each of their fields."""
        classes = dict.fromkeys(map(type, items))
        if SCALARS.issuperset(classes):
            return _hashed(marshal.dumps(items, _MARSHAL_VERSION))
        if len(classes) > 1:
            numbers = {cls: number for number, cls in enumerate(classes)}
            groups = [[item for item in items if type(item) is cls] for cls in classes]
            columns: list[list[Any]] | None = [list(map(numbers.get, map(type, items))), *groups]
            title = "mixed"
        else:
            columns = None if self._only_immutable else self._columns(items)
            title = self._class_name(type(items[0]))
        if columns is None:
            return f"each({','.join(map(self.text, items))})"
        return f"{title}*({','.join(map(self._column, columns))})"

    def _columns(self, items: list[Any]) -> list[list[Any]] | None:
        """Return the parts of objects of one class, or None if they must be read one by one."""
        cls: Any = type(items[0])
        if class_name(cls) in _SHOWN_BY_REPR:
            return [list(map(repr, items))]
        if class_name(cls) == "datetime:datetime":
            return [list(map(read, items)) for read in (cls.isoformat, attrgetter("fold"), attrgetter("tzinfo"))]

        # Columns would repeat a shared object for each reference to it, and a cycle forever.
        ids, kind = set(map(id, items)), kind_of(cls)
        if len(ids) < len(items) or not ids.isdisjoint(self._in_columns) or not self._numbers.keys().isdisjoint(ids):
            return None
        if cls is tuple or cls is list or cls is dict:
            columns = [list(map(len, items)), list(chain.from_iterable(items))]
            columns += [list(chain.from_iterable(map(dict.values, items)))] if cls is dict else []
        elif cls in (set, frozenset) and {str}.issuperset(map(type, chain.from_iterable(items))):
            columns = [list(map(sorted, items))]
        elif kind.is_record:
            try:
                columns = [list(map(slot.__get__, items)) for slot in kind.slots]
            except AttributeError:  # a slot is not set
                return None
            columns.append(list(map(vars, items)) if kind.has_dict else [len(items)])
        else:
            return None
        if kind.is_mutable:
            self._numbers.update(zip(map(id, items), count(len(self._numbers))))
        else:
            self._in_columns |= ids
        self._kept.append(items)
        return columns

    # -- objects ------------------------------------------------------------------------------------------------------
    def _state(self, value: Any, kind: Kind) -> str:
        """Return the text of an object's whole state."""
        cls: Any = type(value)
        if cls is object or kind.is_handle or (kind.is_bare and not kind.attributes(value)):
            raise _refusal(value)  # It has nothing but its identity.
        if isinstance(value, BaseException) and any((value.__traceback__, value.__cause__, value.__context__)):
            raise _refusal(value)  # Pickle leaves these out.
        # An array or a data frame knows which of its attributes are mere caches. The `__getstate__` of other classes is
        # not asked, because it often leaves out the connection that tells two objects apart.
        if kind.is_compiled or (kind.has_own_pickle_hook and hasattr(cls, "__array__") and not kind.is_record):
            return self._reduced(value, kind)
        return f"{self._class_name(cls)}({self._attributes(value, kind)})"

    def _reduced(self, value: Any, kind: Kind) -> str:
        """Return the text of the parts that pickle would store for an object. Nothing is pickled."""
        cls: Any = type(value)
        try:
            reduce = copyreg.dispatch_table.get(cls)
            parts = reduce(value) if reduce else value.__reduce_ex__(_PICKLE_PROTOCOL)
        except TypeError as error:
            raise _refusal(value) from error
        if isinstance(parts, str):  # the name of a global
            module = getattr(value, "__module__", None)
            if not _is_named_by(value, module, parts):
                raise _refusal(value)
            return f"{self._class_name(cls)}({'__main__' if module == '__mp_main__' else module!r},{parts!r})"
        make, arguments, state, items, pairs = (*parts, None, None, None)[:5]
        # A method that makes the object is only named, because its code and `self` say nothing about the value.
        # A partial has no name, and holds the keyword arguments.
        maker = repr(name) if (name := getattr(make, "__qualname__", None)) else self.text(make)
        texts = [maker, self.text(arguments), self.text(state)]
        texts += [f"[{self._items(list(items or ()))}]", self._members(dict(pairs or ()))]
        attributes = "" if kind.has_own_pickle_hook else self._attributes(value, kind)
        return f"{self._class_name(cls)}({','.join(texts)}){attributes}"

    # -- functions ----------------------------------------------------------------------------------------------------
    def function(
        self, function: Any, *, with_code: bool = True, ignored: Collection[object] = (), is_value: bool = False
    ) -> str:
        """Return the text of a callable: the code of its layers, and the values that they hold, except for `ignored`.

        `is_value` adds what its receiver can read without calling it. Without `with_code`, the text may be empty."""
        text = ""
        for layer in reversed(layers_of(function, with_labels=is_value)):
            held = [(name, value) for name, value in layer.held.items() if name not in ignored]
            texts = [(name, self._constant(value) if layer.is_global else self.text(value)) for name, value in held]
            text = "".join([f"{name}={each};" for name, each in texts if each is not None]) + text
            if with_code:
                text = f"{layer.code}({text})"
        return text

    def _constant(self, value: object) -> str | None:
        """Return the text of an immutable value, or None for any other."""
        before, self._only_immutable = self._only_immutable, True
        try:
            return self.text(value)
        except Exception:  # a class may raise anything when it is asked for its state
            return None
        finally:
            self._only_immutable = before


def _refusal(value: object) -> UsageError:
    return UsageError(
        f"a {type(value).__name__} cannot be part of a cache key, because it cannot be told from others",
        hint="leave the argument out with memoize's ignore= or key=",
    )


def _is_named_by(value: object, module: str | None, name: str) -> bool:
    """Return True if `name`, by which pickle would store an object, can stand for no other one."""
    if module is None:  # as with the universal functions of SciPy
        return name.isidentifier()
    found = functools.reduce(lambda owner, part: getattr(owner, part, None), name.split("."), sys.modules.get(module))
    return found is value

"""Turns the arguments of a call, and a function with all that it carries, into texts.

Two objects get the same text only if they have the same exact class and the same state, at every depth. Neither `==`
nor a serializer is asked, because both call things equal that a function can tell apart. A second reference to a
mutable object differs from a copy of it. Equal objects normally get the same text in every process. Where they do not,
the price is a miss.

Some objects have no value that could be read: a connection, a generator, a web application. As an argument, such an
object leaves its call without a key. If a function has captured it, its identity stands for it, as it would with
`functools.lru_cache`, and the function's results stay within this process.

A text is never parsed, so it only has to be unambiguous. Long texts are replaced by their hashes.
"""

from __future__ import annotations

import copyreg
import enum
import functools
import hashlib
import logging
import marshal
import struct
import sys
import threading
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextvars import ContextVar
from itertools import chain, count
from operator import attrgetter
from string.templatelib import Interpolation, Template
from types import BuiltinFunctionType, CodeType, FunctionType, MappingProxyType, MethodType, ModuleType
from typing import Any, NoDefault, ParamSpec, TypeAliasType, TypeVar, TypeVarTuple, _SpecialForm, get_origin

from nokv.cache.classes import argument_name, class_name
from nokv.cache.codec import SCALARS
from nokv.cache.memoize.bytecode import Usage, code_digest, usage_of
from nokv.cache.memoize.identities import Identity, find_identity, identity_of
from nokv.cache.memoize.kinds import (
    Kind,
    is_library,
    is_published,
    kind_of,
    package_of,
    read_whole,
    self_usage,
    with_methods,
)
from nokv.cache.objects import standard_parts
from nokv.errors import UsageError

__all__ = ["Fingerprint", "Role", "Watch", "shortened"]

Watch = tuple[Callable[[Any, str], Any], Any, str, Any]
"""(read, owner, name, value): a text is still right as long as `read(owner, name) is value`."""

TEXT_CHARACTERS_MAX = 200  # a longer text is replaced by its hash
COLUMN_ITEMS_MIN = 16  # a collection of this size is taken apart class by class, instead of item by item

_MARSHAL_VERSION = 2  # Later versions of that format depend on which objects are shared or interned.
_PICKLE_PROTOCOL = 4
_ANY_USE = Usage(is_read=True)
_CALLED = Usage(is_called=True)
_CACHED_FUNCTION = type(functools.cache(len))
_VOUCHED = "?"  # stands for an object without a value that a library's decorator holds
_BUILT_IN = (str, bytes, int, float, tuple, list, dict, set, frozenset, deque)
_SINGLETON_TYPES = frozenset(map(type, (..., NotImplemented, NoDefault, functools.Placeholder)))
_MUTABLE_STANDARD = ("bytearray", "OrderedDict", "Counter", "deque")
_SHOWN_BY_REPR = ("datetime:date", "datetime:timedelta", "decimal:Decimal", "uuid:UUID")
# These come with Python and do not compare by value, but pickle gets their whole state.
_REDUCIBLE = {"_io:StringIO", "_io:BytesIO", "decimal:Context", "operator:itemgetter", "operator:attrgetter"}
_RETRYING = ("tenacity", "stamina")  # The objects of these decorators only decide how often a function runs.
_LOCKS = ("_thread:lock", "_thread:RLock")  # They hold no data.
_OUR_ATTRIBUTES = ("__cache_key__", "__wrapped__", "cache_clear")  # of a memoized function
_CLASS_SCOPE = ("__classdict__",)  # A method's annotations capture all names of its class, which are like globals.
_NEVER_DATA = ("nokv", "unittest", "mock")  # Handles and mocks can be taken apart, but their parts say nothing.
# The attributes in which HTTP clients keep their credentials and their server, with or without an underscore.
_CLIENT_SETTINGS = {mark + name for name in ("headers", "auth", "params", "api_key", "base_url") for mark in ("", "_")}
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
    ContextVar: lambda variable: (variable.name, variable.get(...)),
    Template: attrgetter("strings", "interpolations"),
    Interpolation: attrgetter("value", "expression", "conversion", "format_spec"),
    functools.partial: lambda call: (call.func, call.args, call.keywords, _given_attributes(call)),
}


class Role(enum.Enum):
    """The place of an object in a call, which decides what happens if it has no value."""

    ARGUMENT = enum.auto()
    """UsageError is raised."""
    DATA = enum.auto()
    """UsageError is raised, also for a lock or a function. This finds out whether a library's object is mere data."""
    CAPTURED = enum.auto()
    """Its identity stands for it."""
    VOUCHED = enum.auto()
    """A library's decorator holds it. It is left out if it is bookkeeping, or as good as a global variable."""


def shortened(text: str) -> str:
    """Return `text`, or its hash if it is long."""
    return text if len(text) <= TEXT_CHARACTERS_MAX else _hashed(text.encode(errors="surrogatepass"))


def _hashed(data: bytes) -> str:
    return f"#{hashlib.sha256(data).hexdigest()}"


class Fingerprint:
    """Makes the texts for one call. `package` is that of the memoized function, and `cache` the cache that it uses."""

    def __init__(self, role: Role, package: str, cache: object) -> None:
        self._role = role
        self._package = package
        self._cache = cache
        # The text of each object by its id and its usage, so that a shared object is read once and a cycle ends. The
        # object is kept, so that no other one gets its id.
        self._texts: dict[tuple[int, str], tuple[object, str]] = {}
        self._numbers: dict[int, int] = {}  # of the mutable objects by their ids, in the order in which they were met
        self._holder: Fingerprint | None = None  # reads the program's objects in an array or in a decorator
        self._in_columns: set[int] = set()  # the ids of the other objects that `_columns` has taken apart
        self._kept: list[object] = []  # the objects that are not in `_texts`, but whose ids are in use
        self._class_names: dict[type, str] = {}
        self._is_global = False  # True for the decorator of a function that a module defines, and so has only once
        self.identities: list[Identity] = []
        """The texts can be made again only while the caller holds these."""
        self.watches: list[Watch] = []
        self.is_watchable = True
        """False once an object was read that can change without `watches` showing it."""

    @property
    def numbers(self) -> Mapping[int, int]:
        """The place of each mutable object in the texts so far, by its id."""
        return self._numbers

    # -- values -------------------------------------------------------------------------------------------------------
    def text(self, value: Any, usage: Usage = _ANY_USE) -> str:
        """Return the text of any object. `usage` is what the function that has captured it does with it."""
        cls = type(value)
        if cls in SCALARS:
            if cls is float and value != value:  # `repr` hides the sign of a NaN
                return f"nan({struct.pack('>d', value).hex()})"
            if (cls is str or cls is bytes) and len(value) > TEXT_CHARACTERS_MAX:
                return _hashed(marshal.dumps(value, _MARSHAL_VERSION))
            return repr(value)
        key, number = (id(value), _signature(usage)), self._numbers.get(id(value))
        if (known := self._texts.get(key)) is not None:
            return known[1] if number is None else f"@{number}:{known[1]}"

        self._texts[key] = value, f"@{len(self._texts)}"  # for the references to it from within itself
        if number is None and self._is_mutable(cls):
            self._numbers[id(value)] = len(self._numbers)
        numbered = len(self._numbers)
        try:
            text = shortened(self._compound(value, usage))
        except UsageError:
            if self._holder is None or hasattr(cls, "__array__"):
                raise
            text = self._holder.text(value)
        self._texts[key] = value, text
        if len(self._numbers) > numbered and issubclass(cls, tuple):  # Its next text must show what it shares.
            self._kept.append(self._texts.pop(key))
        return text if number is None else f"@{number}:{text}"

    def _is_mutable(self, cls: Any) -> bool:
        if cls.__hash__ is not object.__hash__:
            return cls.__hash__ is None
        return self._is_own(cls)

    def _is_own(self, definition: Any) -> bool:
        """Return True for a class or a function of the program."""
        return definition is not None and not is_library(definition.__module__, self._package)

    def _compound(self, value: Any, usage: Usage) -> str:
        """Return the text of an object that is no scalar."""
        # 1. Collections and the other standard types
        cls: Any = type(value)
        if cls is tuple:
            return f"({self._items(value)})"
        if cls is frozenset or cls is set:
            self.is_watchable &= cls is frozenset
            return f"{cls.__name__}{{{','.join(sorted(map(self.text, value)))}}}"
        if cls is list:
            self.is_watchable = False
            return f"[{self._items(value)}]"
        if cls is dict:
            return self._members(value, value, usage)
        if (parts := standard_parts(value)) is not None:
            if cls.__name__ not in _MUTABLE_STANDARD:
                return f"{cls.__name__}({self._items(parts)})"
            self.is_watchable = False
            if issubclass(cls, dict):
                parts = [self._members(value, dict(value.items()), usage)]
            return f"{cls.__name__}({self._items(parts)}){self._attributes(value, kind_of(cls), usage)}"

        # 2. Code, and the objects that a name identifies
        if cls is FunctionType and usage.is_read:
            return self.function(value) + self._function_attributes(value)
        if cls is FunctionType or cls is MethodType or cls is BuiltinFunctionType:
            return self.function(value)
        if issubclass(cls, type):
            return f"class({self._class_name(value)}{self._class_attributes(value, usage)})"
        if issubclass(cls, ModuleType):
            return self._module(value, usage)
        if issubclass(cls, enum.Enum):
            return f"{self._class_name(cls)}({value._name_!r},{self.text(value._value_)})"
        if issubclass(cls, logging.Logger):
            return f"logger({value.name!r})"
        if cls in _TYPE_DEFINITIONS:
            return self._type_definition(value)
        if cls in _SINGLETON_TYPES or issubclass(cls, _SpecialForm):
            return repr(value)
        if value is self._cache:
            return "cache"
        if self._role is not Role.DATA and class_name(cls) in _LOCKS:
            return "lock"

        # 3. All others
        if cls in _VIEWS:
            self.is_watchable = False
            return f"{cls.__name__}({self.text(_VIEWS[cls](value))})"
        if self._role is Role.ARGUMENT or self._role is Role.DATA:
            return self._state(value, kind_of(cls))
        return self._captured(value, kind_of(cls), usage)

    def _items(self, items: Collection[Any]) -> str:
        if len(items) >= COLUMN_ITEMS_MIN:
            return self._column(list(items))
        return "".join([f"{self.text(item)}," for item in items])

    def _members(self, owner: object, members: dict[Any, Any], usage: Usage) -> str:
        """Return the text of the items or attributes of `owner`, in their order, without the values of its tallies."""
        self.is_watchable = False
        if len(members) >= COLUMN_ITEMS_MIN and not any(name in members for name in usage.parts):
            members = members.copy()  # Another thread may change it.
            return f"{{{self._column(list(members))}:{self._column(list(members.values()))}}}"
        if usage.parts:
            cls: Any = type(owner)
            usage = with_methods(usage, cls)
            if hasattr(cls, "__getattr__") and not members.keys() >= usage.parts.keys():
                usage = read_whole(usage)
        pairs = []
        for key, item in list(members.items()):
            part = usage.parts.get(key, _ANY_USE)
            if usage.is_read and not part.is_read:
                part = read_whole(part)
            pairs.append(f"{self.text(key)}:{'tally' if part.only_counts_in(item) else self.text(item, part)}")
        return f"{{{','.join(pairs)}}}"

    def _class_attributes(self, cls: type, usage: Usage) -> str:
        """Return the text of the data in a class of the program: the attributes that the function names, and all plain
        values if it can reach others. The latter leaves out what a library's base class has put there."""
        own = [base for base in cls.__mro__ if not is_library(base.__module__, self._package)]
        if not own or issubclass(cls, enum.Enum):
            return ""
        attributes = {name: item for base in reversed(own) for name, item in vars(base).items()}
        data = {name: item for name, item in attributes.items() if not hasattr(type(item), "__get__")}
        if usage.is_called or any(name in attributes and name not in data for name in usage.parts):
            usage = read_whole(usage)
        inherited = [vars(base) for base in cls.__mro__ if base not in own]

        def is_plain(name: str, item: object) -> bool:
            item_class: Any = type(item)
            is_value = item is None or kind_of(item_class).has_equality
            return is_value and not any(name in names for names in inherited)

        counted = {
            name: item
            for name, item in data.items()
            if name in usage.parts or (usage.is_read and not name.endswith("__") and is_plain(name, item))
        }
        self.is_watchable = False
        return self._members(cls, counted, usage) if counted else ""

    def _module(self, module: ModuleType, usage: Usage) -> str:
        """Return the text of a module. Like those of a class, the program's data attributes count if they are named.

        Only `sys.modules` makes a name unique. A program may load each tenant's settings under the same name."""
        attributes = vars(module)
        name = attributes.get("__name__")
        is_imported = sys.modules.get(str(name)) is module
        text = f"module({name})" if is_imported else self._identity(module)
        if is_imported and is_library(name, self._package):
            return text
        # Unlike the module's dict, `getattr` resolves a lazy import.
        named = {part: getattr(module, part) for part in usage.parts if part in attributes}
        named = {part: item for part, item in named.items() if not isinstance(item, FunctionType | type)}
        return text + self._members(module, named, usage) if usage.parts else text

    def _type_definition(self, value: Any) -> str:
        """Return the text of a type parameter, or of the alias of a `type` statement."""
        cls = type(value)
        self._numbers.setdefault(id(value), len(self._numbers))  # Two parameters of one name are different types.
        texts = [repr(value), self.text(getattr(value, "__type_params__", ()))]
        for name in _TYPE_DEFINITIONS[cls]:
            part = self._evaluated(value, f"__{name}__", f"evaluate_{name}")
            texts.append(self.function(part, ignored=_CLASS_SCOPE) if type(part) is FunctionType else self.text(part))
        return f"{cls.__name__}({','.join(texts)})"

    def _attributes(self, value: object, kind: Kind, usage: Usage) -> str:
        attributes = kind.attributes(value)
        self.is_watchable = False
        return self._members(value, attributes, usage) if attributes else ""

    def _class_name(self, cls: type) -> str:
        if cls not in self._class_names:
            self._class_names[cls] = class_name(cls) if self._role is Role.VOUCHED else argument_name(cls)
        return self._class_names[cls]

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
            columns = self._columns(items)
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
        ids = set(map(id, items))
        if len(ids) < len(items) or not ids.isdisjoint(self._in_columns) or not self._numbers.keys().isdisjoint(ids):
            return None
        if cls is tuple or cls is list or cls is dict:
            columns = [list(map(len, items)), list(chain.from_iterable(items))]
            columns += [list(chain.from_iterable(map(dict.values, items)))] if cls is dict else []
        elif cls in (set, frozenset) and {str}.issuperset(map(type, chain.from_iterable(items))):
            columns = [list(map(sorted, items))]
        elif (kind := kind_of(cls)).is_record:
            try:
                columns = [list(map(slot.__get__, items)) for slot in kind.slots]
            except AttributeError:  # a slot is not set
                return None
            columns.append(list(map(vars, items)) if kind.has_dict else [len(items)])
        else:
            return None
        if self._is_mutable(cls):
            self._numbers.update(zip(map(id, items), count(len(self._numbers))))
        else:
            self._in_columns |= ids
        self._kept.append(items)
        self.is_watchable &= cls is tuple or cls is frozenset
        return columns

    # -- objects ------------------------------------------------------------------------------------------------------
    def _state(self, value: Any, kind: Kind) -> str:
        """Return the text of an object's whole state. Raise UsageError, or any error of its class, if it has none."""
        cls = type(value)
        if kind.package in _NEVER_DATA or _is_sentinel(value, kind):
            raise self._refusal(value)
        if isinstance(value, BaseException) and any((value.__traceback__, value.__cause__, value.__context__)):
            raise self._refusal(value)  # Pickle leaves these out.
        if self._role is Role.ARGUMENT and cls is _CACHED_FUNCTION:
            return self.function(value)
        # A library such as pandas knows which attributes of its values are mere caches. The program's own
        # `__getstate__` is not asked, because it often leaves out the connection that tells two objects apart.
        knows_state = kind.has_equality and kind.has_pickle_hook and is_library(cls.__module__, self._package)
        if kind.is_compiled or (knows_state and not kind.is_record):
            return self._reduced(value, kind, _ANY_USE)
        return f"{self._class_name(cls)}({self._attributes(value, kind, _ANY_USE)})"

    def _reduced(self, value: Any, kind: Kind, usage: Usage) -> str:
        """Return the text of the parts that pickle would store for an object. Nothing is pickled."""
        cls = type(value)
        try:
            reduce = copyreg.dispatch_table.get(cls)
            parts = reduce(value) if reduce else value.__reduce_ex__(_PICKLE_PROTOCOL)
        except TypeError as error:
            raise self._refusal(value) from error
        if isinstance(parts, str):  # the name of a global
            if not _is_named_by(value, parts):
                raise self._refusal(value)
            return f"{self._class_name(cls)}({_module_name(getattr(value, '__module__', None))!r},{parts!r})"
        make, arguments, state, items, pairs = (*parts, None, None, None)[:5]
        # A method that makes the object is only named, because its code and `self` say nothing about the value.
        # A partial has no name, and holds the keyword arguments.
        maker = repr(name) if (name := getattr(make, "__qualname__", None)) else self.text(make)
        texts = [maker, self.text(arguments), self.text(state, usage)]
        texts += [self.text(list(items or ())), self._members(value, dict(pairs or ()), usage)]
        has_chosen_parts = kind.has_pickle_hook and is_library(cls.__module__, self._package)
        attributes = "" if has_chosen_parts else self._attributes(value, kind, usage)
        return f"{self._class_name(cls)}({','.join(texts)}){attributes}"

    def _captured(self, value: Any, kind: Kind, usage: Usage) -> str:
        """Return the text of an object that a function has captured: its state if it has one, or else its identity."""
        cls: Any = type(value)
        if issubclass(cls, _BUILT_IN) or class_name(cls) in _REDUCIBLE:
            return self._reduced(value, kind, usage)
        is_array = hasattr(cls, "__array__") and kind.has_pickle_hook
        if is_array and (data := self._as_data(value, holder=self)) is not None:
            self.is_watchable = False
            return data
        if kind.is_holder or (usage.is_read and _is_bag(value)):
            return f"{self._class_name(cls)}({self._attributes(value, kind, usage)})"
        if not is_library(cls.__module__, self._package):
            if kind.is_compiled and kind.has_equality and (data := self._as_data(value)) is not None:
                self.is_watchable = False
                return data  # It is a subclass of a value such as a date.
            needs_identity = kind.is_compiled or _is_sentinel(value, kind)
            usage = with_methods(usage, cls)
            attributes = self._attributes(value, kind, usage) + self.text(cls, _of_class(usage, cls))
            return f"{self._class_name(cls)}({self._identity(value) if needs_identity else ''}{attributes})"
        if callable(value) and kind.package not in _NEVER_DATA and hasattr(value, "__wrapped__"):
            return self.function(value)
        if kind.is_compiled and callable(value) and is_published(value):
            return f"{value.__module__}.{value.__qualname__}"

        # A library's object that does not compare by value is rarely data if it is compiled or comes with Python.
        may_be_data = kind.has_equality or not (kind.is_compiled or kind.package in sys.stdlib_module_names)
        if may_be_data and find_identity(value) is None and (data := self._as_data(value)) is not None:
            self.is_watchable = False
            return data

        # The state of a service changes all the time, so only a few of its attributes count with it.
        if not kind.has_dict or kind.package in _NEVER_DATA:
            return self._identity(value)
        named = _named_attributes(value, kind, usage)
        if self._holder is not None and kind.package == "contextlib" and self._is_own(named.get("func")):
            return self._holder._members(value, named, usage)  # The program has written this decorator.
        # A library's decorator keeps its statistics in a thread's variables.
        is_local = issubclass(cls, threading.local) and self._role is not Role.VOUCHED
        if is_local:  # A thread's user counts. Its own connection does not, or no two threads would share a result.
            named |= {name: item for name, item in vars(value).items() if self._as_data(item) is not None}
        if not named and not usage.parts:
            self.is_watchable &= not is_local
            return self._identity(value)
        return self._identity(value) + self._members(value, named, usage)

    def _as_data(self, value: object, holder: Fingerprint | None = None) -> str | None:
        """Return the text of an object that consists of data only, or None. `holder` reads the parts that are none."""
        reader = Fingerprint(Role.DATA, self._package, self._cache)
        reader._holder = holder
        try:
            return reader.text(value)
        except Exception:  # a class may raise anything when it is asked for its state
            return None

    def _identity(self, value: object) -> str:
        if self._role is Role.ARGUMENT or self._role is Role.DATA:
            raise self._refusal(value)
        self.identities.append(identity := identity_of(value))
        if self._role is Role.VOUCHED and (self._is_global or _is_bookkeeping(value)):
            return _VOUCHED
        return f"<{identity.name}>"

    def _refusal(self, value: object) -> UsageError:
        return UsageError(
            f"a {type(value).__name__} cannot be part of a cache key, because it cannot be told from others",
            hint="leave the argument out with memoize's ignore= or key=",
        )

    # -- functions ----------------------------------------------------------------------------------------------------
    def function(self, function: Any, *, with_code: bool = True, ignored: Collection[object] = ()) -> str:
        """Return the text of a callable: its code, its defaults, its captured values and its `self`.

        Without `with_code`, the code of this callable and of those that it wraps is left out. The text is then empty if
        nothing else remains. `ignored` has the names of their variables to leave out, and may include "self"."""
        cls = type(function)
        if cls is MethodType:
            usage = _self_usage(function.__func__)
            owner = "" if "self" in ignored else self._variable("self", function.__self__, usage)
            return owner + self.function(function.__func__, with_code=with_code, ignored=ignored)
        if cls is BuiltinFunctionType:
            has_owner = function.__self__ is not None and not isinstance(function.__self__, ModuleType)
            owner = self._variable("self", function.__self__, _ANY_USE) if has_owner else ""
            return f"{function.__module__}.{function.__qualname__}({owner})" if with_code else owner
        if cls is not FunctionType:
            return self._callable_object(function, with_code, ignored)

        module = function.__globals__.get("__name__")  # `functools.wraps` changes `__module__`
        wrapped = vars(function).get("__wrapped__")
        from_library = is_library(module, self._package)
        if from_library and wrapped is None and is_published(function):
            return f"{module}.{function.__qualname__}" if with_code else ""
        if self._role is Role.DATA:
            raise self._refusal(function)
        self._texts.setdefault((id(function), ""), (function, f"@{len(self._texts)}"))
        inner = "" if wrapped is None else self.function(wrapped, with_code=with_code, ignored=ignored)
        if wrapped is not None and package_of(module) == "nokv":  # Our own decorators do not change a result.
            return inner

        code = self._watched(function, "__code__")
        if from_library and wrapped is not None:
            state = self._decorator_state(function, lambda apart: apart._variables(function, code, wrapped, ignored))
        else:
            state = self._variables(function, code, wrapped, ignored)
        if not with_code:
            return state + inner
        return f"def {_module_name(module)}.{_code_text(code)}({state}{inner})"

    def _function_attributes(self, function: FunctionType) -> str:
        """Return the text of what the receiver of a function can read from it, without calling it."""
        if self._role is Role.VOUCHED or not self._is_own(function):
            return ""
        labels = [self._watched(function, name) for name in ("__name__", "__doc__")]
        annotations = self._evaluated(function, "__annotations__", "__annotate__")
        hints = list(self._watched(function, "__type_params__"))
        if type(annotations) is dict:
            labels.append(annotations)
            hints += annotations.values()
        else:
            labels.append(self.function(annotations, ignored=_CLASS_SCOPE))
        for each in _defined(hints):
            if isinstance(each, type):
                labels.append(self._class_name(each))
            else:  # Metadata that is not mere data, such as a validator, counts only by its `repr`.
                labels.append(self.text(each) if type(each) in _TYPE_DEFINITIONS else self._as_data(each))
        text = repr(labels).replace("__mp_main__.", "__main__.")  # the classes of a script, in a spawned process
        if not self._watched(function, "", lambda owner, _: bool(_given_attributes(owner))):
            return text
        attributes = _given_attributes(function)
        if codes := _library_wrappers(function, self._package):
            # A library's decorator adds its tools, which are no data, and its statistics, which its code names.
            attributes = {
                name: item
                for name, item in attributes.items()
                if not any(name in code.co_names for code in codes)
                and ((type(item) is FunctionType and self._is_own(item)) or self._as_data(item) is not None)
            }
        return text + self._members(function, attributes, _ANY_USE)

    def _callable_object(self, function: Any, with_code: bool, ignored: Collection[object]) -> str:
        """Do the work of `function` for a class, or for an object with `__call__`."""
        cls: Any = type(function)
        if issubclass(cls, type):
            return self.text(function) if with_code else ""
        kind = kind_of(cls)
        if not is_library(cls.__module__, self._package):
            return (self.function(cls.__call__) if with_code else "") + self.text(function, _CALLED)
        if cls in _VIEWS or kind.package in _NEVER_DATA or not hasattr(function, "__wrapped__"):
            return self.text(function)

        # It is a library's decorator, such as `functools.cache`.
        wrapped = function.__wrapped__
        inner = self.function(wrapped, with_code=with_code, ignored=ignored)
        attributes = {name: item for name, item in kind.attributes(function).items() if not name.startswith("__")}
        state = self._decorator_state(
            function,
            lambda apart: "".join(
                apart._variable(name, item, _ANY_USE) for name, item in attributes.items() if item is not wrapped
            ),
        )
        return f"{class_name(cls)}({state}{inner})" if with_code else state + inner

    def _decorator_state(self, wrapper: object, read: Callable[[Fingerprint], str]) -> str:
        """Return `read` of a fingerprint for what a library's decorator holds. Its settings count.

        The objects that it works with, such as a connection, count only if `wrapper` is not the function that its
        module defines. A factory may then have given each of its closures another one."""
        apart = Fingerprint(Role.VOUCHED, self._package, self._cache)
        apart._texts, apart._holder = self._texts.copy(), self
        apart._is_global = is_published(wrapper, wrapped=True)
        text = read(apart)
        self.identities += apart.identities
        self.watches += apart.watches
        self.is_watchable &= apart.is_watchable
        return text

    def _variables(self, function: FunctionType, code: CodeType, wrapped: object, ignored: Collection[object]) -> str:
        """Return the text of a function's defaults and captured variables, except for the function that it wraps."""
        usages, texts = usage_of(code).parts, []
        positional = code.co_varnames[: code.co_argcount]
        defaults = dict(
            zip(reversed(positional), reversed(self._watched(function, "__defaults__") or ()), strict=False)
        )
        for name in (keywords := self._watched(function, "__kwdefaults__")) or ():
            defaults[name] = self._watched(keywords, name, dict.get)
        for name, value in defaults.items():
            if name in ignored:
                continue
            if type(value) is object and (known := _global_name(function, value)):  # a sentinel such as MISSING
                texts.append(f"{name}={known};")
            elif value is not None:  # The keys that a function with a name had in release 0.9.0 stay valid.
                texts.append(self._variable(name, value, usages.get(name, _ANY_USE)))

        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            if name in ignored:
                continue
            try:
                value = cell.cell_contents
            except ValueError:  # The variable has no value yet.
                self.is_watchable = False
                continue
            self.watches.append((getattr, cell, "cell_contents", value))
            if value is not wrapped or wrapped is None:
                texts.append(self._variable(name, value, usages.get(name, _ANY_USE)))
        return "".join(texts)

    def _variable(self, name: str, value: object, usage: Usage) -> str:
        """Return the text of a default, a captured variable or `self`. It is empty if the value cannot matter."""
        if usage.only_counts_in(value):
            return ""
        use_of_function = _ANY_USE if usage.is_read else _CALLED
        text = self.text(value, use_of_function if type(value) is FunctionType else usage)
        # A library's decorator keeps its statistics in the attributes of its wrapper.
        has_attributes = type(value) is FunctionType and self._role is not Role.VOUCHED
        if has_attributes and (names := [name for name in usage.parts if name not in _OUR_ATTRIBUTES]):
            text += self._members(value, {name: getattr(value, name, None) for name in names}, usage)
        return "" if text in (_VOUCHED, _VOUCHED + "{}") else f"{name}={text};"

    def _evaluated(self, owner: object, name: str, evaluator: str) -> Any:
        """Return an attribute that Python evaluates on first use, or else the function that fails to evaluate it.

        It may fail in any way, for example because a name is imported only for type checkers."""
        try:
            value = getattr(owner, name)
        except Exception:
            return self._watched(owner, evaluator)
        self.watches.append((getattr, owner, name, value))
        return value

    def _watched(self, owner: object, name: str, read: Callable[[Any, str], Any] = getattr) -> Any:
        value = read(owner, name)
        self.watches.append((read, owner, name, value))
        return value


def _named_attributes(service: object, kind: Kind, usage: Usage) -> dict[str, Any]:
    """Return the attributes of a library's object that a function names, and those that hold its settings."""
    attributes = kind.attributes(service)
    named = {name: item for name, item in attributes.items() if name in usage.parts or name in _CLIENT_SETTINGS}
    if usage.is_read:
        named |= {name: item for name, item in attributes.items() if _is_bag(item)}
    if kind.package == "contextlib":  # The result of a `contextmanager` stands for the call that has made it.
        named |= {name: attributes[name] for name in ("func", "args", "kwds") if name in attributes}
    for name in ("headers", "_headers"):  # The class of httpx fills a cache when its items are first read.
        if isinstance(named.get(name), Mapping):
            named[name] = dict(named[name])
    if hasattr(type(service), "__getattr__"):  # It may keep its attributes in a dict, as `app.state` of Starlette does.
        for table in attributes.values():
            if type(table) is dict:
                named = {name: table[name] for name in usage.parts if name in table} | named
    return named


def _given_attributes(function: object) -> dict[str, Any]:
    """Return the attributes that the program has set on a function or a partial."""
    attributes = vars(function).copy()
    return {name: item for name, item in attributes.items() if not name.startswith("__") and name != "cache_clear"}


def _defined(hints: Iterable[object]) -> Iterator[object]:
    """Yield the parts of these annotations that `repr` does not identify: classes, type parameters, aliases, and the
    metadata of `Annotated`."""
    for hint in hints:
        if type(hint) in _TYPE_DEFINITIONS or isinstance(hint, type):
            yield hint
        elif (origin := get_origin(hint)) is not None:
            yield from _defined([origin, *getattr(hint, "__args__", ())])
            yield from getattr(hint, "__metadata__", ())


def _library_wrappers(function: Any, package: str) -> list[CodeType]:
    """Return the code of each wrapper that another library's decorator has put around a function."""
    codes = []
    while type(function) is FunctionType and (wrapped := vars(function).get("__wrapped__")) is not None:
        module = function.__globals__.get("__name__")
        if is_library(module, package) and package_of(module) != "nokv":
            codes.append(function.__code__)
        function = wrapped
    return codes


def _module_name(name: object) -> object:
    """Return a name for a module that is the same in a script and in the processes that it spawns."""
    return "__main__" if name == "__mp_main__" else name


def _is_named_by(value: object, name: str) -> bool:
    """Return True if `name`, by which pickle would store an object, can stand for no other one."""
    module = getattr(value, "__module__", None)
    if module is None:  # as with the universal functions of SciPy
        return name.isidentifier()
    return (
        functools.reduce(lambda owner, part: getattr(owner, part, None), name.split("."), sys.modules.get(module))
        is value
    )


def _is_bookkeeping(value: object) -> bool:
    """Return True for an object in which a library's decorator keeps its statistics or its policy of retries."""
    return type(value) is threading.local or package_of(type(value).__module__) in _RETRYING


def _is_bag(value: object) -> bool:
    """Return True for an object that only presents one dict as its attributes, as `app.state` of Starlette does."""
    cls: Any = type(value)
    return hasattr(cls, "__getattr__") and list(map(type, kind_of(cls).attributes(value).values())) == [dict]


@functools.lru_cache(maxsize=1024)
def _of_class(usage: Usage, cls: type) -> Usage:
    """Return what `usage` of an object, which includes that of its methods, does with the data of its class."""
    of_class = Usage(is_read=usage.is_read)
    for name, part in usage.parts.items():
        if not any(isinstance(vars(base).get(name), FunctionType | property) for base in cls.__mro__):
            of_class.part(name).include(part)
    return of_class


@functools.lru_cache(maxsize=1024)
def _signature(usage: Usage) -> str:
    """Return a text that is the same for equal usages."""
    return "" if usage.is_read and not usage.parts else repr(usage)


def _is_sentinel(value: object, kind: Kind) -> bool:
    """Return True for an object that has nothing but its identity."""
    if type(value) is object:
        return True
    return not (kind.is_compiled or kind.has_equality or kind.has_methods or kind.attributes(value))


def _global_name(function: FunctionType, value: object) -> str | None:
    """Return the name under which the function's code refers to `value` as a global, or None."""
    return next((name for name in function.__code__.co_names if function.__globals__.get(name) is value), None)


_self_usage = functools.lru_cache(maxsize=1024)(self_usage)


def _code_text(code: CodeType) -> str:
    return f"{code.co_qualname}:{_cached_digest(code, id(code))}"


@functools.lru_cache(maxsize=1024)
def _cached_digest(code: CodeType, _identity: int) -> str:
    """Return `code_digest(code)`. The id is part of the cache's key, so that `==` of code objects does not decide."""
    return code_digest(code)

"""The keys of the calls of one memoized function. See docs/internals/formats/cache.md."""

from __future__ import annotations

import hashlib
import inspect
import os
import re
import sys
from annotationlib import Format
from collections.abc import Callable, Collection, Mapping
from types import MethodType
from typing import Any, NamedTuple

from nokv.cache.codec import SCALARS
from nokv.cache.memoize.bytecode import usage_of
from nokv.cache.memoize.fingerprint import Fingerprint, Role, Watch, shortened
from nokv.cache.memoize.identities import Identity
from nokv.cache.memoize.kinds import package_of
from nokv.errors import UsageError

__all__ = ["Keys", "ignored_names"]

DIGEST_CHARACTERS = 32

_HASH = re.compile("#[0-9a-f]{64}")  # what `shortened` returns for a long text
_all_scalars = SCALARS.issuperset


class _Prefix(NamedTuple):
    """The part of a key that stands for the function."""

    text: str
    watches: list[Watch] | None
    """The text is right as long as these hold. With None, it must be made again for each call."""
    identities: list[Identity]
    numbers: Mapping[int, int]
    """The place of each captured mutable object in the text, by its id."""
    fingerprint: Fingerprint | None = None
    """Keeps the temporary objects in `numbers` alive during a call, so that no part of an argument gets their ids."""


_UNKNOWN = _Prefix("", None, [], {})


class Keys:
    """Makes the keys of one function. Any thread may call it, and it can be pickled.

    A key is the function's name, a digest of the function, and the text of the arguments. `name` replaces the
    function's own name and its code. `key` returns what stands for the arguments. `ignored` has the names and the
    positions of what is left out."""

    def __init__(
        self,
        function: Callable[..., Any],
        name: str | None,
        key: Callable[..., Any] | None = None,
        ignored: Collection[str | int] = (),
    ) -> None:
        self.function = function
        self.name = _full_name(function) if name is None else name
        self.is_named = name is not None
        self.key = key
        self.ignored = frozenset(ignored)
        self._package = package_of(getattr(function, "__module__", None))
        self.sees_order = _sees_order_of_keywords(function)
        self._prefix = _UNKNOWN

    def of_call(self, args: Any, kwargs: dict[str, Any], cache: object) -> str:
        """Return the key of a call that uses `cache`. If there is a function `key`, `args` is its result.

        Raise UsageError, or any error of an argument's class, if the arguments cannot be told from others."""
        prefix = self._current_prefix(cache)
        return prefix.text + shortened(self._arguments(args, kwargs, cache, prefix))

    def prefix(self, cache: object) -> str:
        """Return the beginning of the keys for the values that the function has now. It uses `cache`."""
        return self._current_prefix(cache).text

    def _current_prefix(self, cache: object) -> _Prefix:
        known = self._prefix
        if known.watches is not None:
            try:
                for read, owner, name, value in known.watches:
                    if read(owner, name) is not value:
                        break
                else:
                    return known
            except ValueError:  # A captured variable has been deleted, so the text is made again.
                pass

        fingerprint = Fingerprint(Role.CAPTURED, self._package, cache)
        text = fingerprint.function(self.function, with_code=not self.is_named, ignored=self.ignored)
        if not self.is_named:  # One function may be memoized twice, with other arguments left out.
            text += repr(sorted(map(repr, self.ignored)))
        if self.key is not None:
            key_text = fingerprint.function(self.key, with_code=not self.is_named, ignored=self.ignored)
            text += f"key({key_text})" if key_text else ""
        digest = hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()[:DIGEST_CHARACTERS]
        prefix = self._prefix = _Prefix(
            f"{self.name}#{digest}" if text else self.name,
            fingerprint.watches if fingerprint.is_watchable else None,
            fingerprint.identities,
            fingerprint.numbers,
        )
        return prefix._replace(fingerprint=fingerprint)

    def is_current(self, key: str, cache: object) -> bool:
        """Return True if the function still has the values with which `key` was made."""
        prefix = self.prefix(cache)
        rest = key.removeprefix(prefix)
        return key.startswith(prefix) and (rest.startswith(("(", "=")) or _HASH.fullmatch(rest) is not None)

    def _arguments(self, args: Any, kwargs: dict[str, Any], cache: object, prefix: _Prefix) -> str:
        if self.key is not None:
            return f"={self._text(cache, prefix, args)}"
        if self.ignored:
            args = tuple(value for position, value in enumerate(args) if position not in self.ignored)
            kwargs = {name: value for name, value in kwargs.items() if name not in self.ignored}
        keywords = [kwargs if self.sees_order else dict(sorted(kwargs.items()))] if kwargs else []
        if not _all_scalars(map(type, args)) or ("nan" in (text := repr(args)) and float in map(type, args)):
            return self._text(cache, prefix, args, *keywords)
        return text + self._text(cache, prefix, *keywords) if keywords else text

    def _text(self, cache: object, prefix: _Prefix, *values: object) -> str:
        """Return the text of arguments. It shows which mutable objects in them the function has also captured."""
        fingerprint = Fingerprint(Role.ARGUMENT, self._package, cache)
        try:
            text = "".join(map(fingerprint.text, values))
        except RecursionError:
            message = "an argument is nested too deeply to be part of a cache key"
            raise UsageError(message, hint="leave it out with memoize's ignore= or key=") from None
        shared = fingerprint.numbers.keys() & prefix.numbers.keys()
        if not shared:
            return text
        return text + repr(sorted((fingerprint.numbers[each], prefix.numbers[each]) for each in shared))

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_prefix": _UNKNOWN}


def ignored_names(function: Callable[..., Any], wanted: set[str | int], key: object) -> set[str | int]:
    """Return `wanted` with both the name and the position of each parameter in it, since callers may pass either.

    Raise UsageError for an item that is neither a parameter, nor a captured variable, nor the `self` of a method. If
    there is a function `key`, which stands for all arguments, a parameter is refused too."""
    unknown, found = wanted - _carried_names(function) - _carried_names(key), set(wanted)
    if unknown and key is not None:
        raise UsageError("key and ignore both say which arguments identify a call", hint="give one of them")
    signature = inspect.signature(function, annotation_format=Format.STRING)  # Their names need not be defined.
    for position, parameter in enumerate(signature.parameters.values()):
        if parameter.kind is parameter.VAR_POSITIONAL:
            unknown = {item for item in unknown if isinstance(item, str)}
        elif parameter.kind is parameter.VAR_KEYWORD:
            unknown = {item for item in unknown if not isinstance(item, str)}
        else:
            forms: set[str | int] = {parameter.name}
            if parameter.kind is not parameter.KEYWORD_ONLY:
                forms.add(position)
            unknown -= forms
            if forms & wanted:
                found |= forms
    if unknown:
        raise UsageError(f"ignore names {unknown.pop()!r}, which is no parameter or captured variable of the function")
    return found


def _carried_names(function: Any) -> set[str | int]:
    """Return the names of the variables that a function, or one that it wraps, has captured."""
    names: set[str | int] = set()
    while function is not None:
        if isinstance(function, MethodType):
            names.add("self")
        names.update(getattr(getattr(function, "__code__", None), "co_freevars", ()))
        function = getattr(function, "__wrapped__", None)
    return names


def _sees_order_of_keywords(function: Callable[..., Any]) -> bool:
    """Return True unless the function is known to have no `**kwargs` that it reads."""
    code = getattr(inspect.unwrap(function), "__code__", None)
    if code is None:
        return True
    if not code.co_flags & inspect.CO_VARKEYWORDS:
        return False
    place = code.co_argcount + code.co_kwonlyargcount + bool(code.co_flags & inspect.CO_VARARGS)
    return code.co_varnames[place] in usage_of(code).parts


def _full_name(function: Callable[..., Any]) -> str:
    if not hasattr(function, "__qualname__"):
        raise UsageError(f"a {type(function).__name__} has no name for its cache keys", hint="pass name= to memoize")
    module, inner = function.__module__, inspect.unwrap(function)
    # The file name tells scripts apart, and is the same in a spawned child. A class has no globals.
    if module in ("__main__", "__mp_main__"):
        names = getattr(inner, "__globals__", None) or vars(sys.modules[module])
        module = os.path.basename(names.get("__file__", "__main__"))
    line = f":{inner.__code__.co_firstlineno}" if function.__name__ == "<lambda>" else ""
    return f"{module}.{function.__qualname__}{line}"

"""The keys of the calls of one memoized function. See docs/internals/formats/cache.md."""

import hashlib
import inspect
import os
import sys
from annotationlib import Format
from collections.abc import Callable, Collection
from functools import partial
from typing import Any

from nokv.cache.codec import SCALARS
from nokv.cache.memoize.fingerprint import COLUMN_ITEMS_MIN, TEXT_CHARACTERS_MAX, Fingerprint, shortened
from nokv.cache.memoize.functions import layers_of
from nokv.errors import UsageError

DIGEST_CHARACTERS = 32

_all_scalars = SCALARS.issuperset


class Keys:
    """Makes the keys of one function. Any thread may call it, and it can be pickled.

    A key is the `prefix` and the text of the arguments. The prefix is the function's name and a digest of the function,
    which is read only once. `name` replaces the function's own name and its code. `key` returns what stands for the
    arguments. `ignored` has the names and the positions of what is left out."""

    def __init__(
        self,
        cache: object,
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
        self.sees_order = _sees_order_of_keywords(function)
        self._digest = self._read_function(cache)

    def _read_function(self, cache: object) -> str:
        """Return the part of the keys that stands for the code and for the values that the function holds."""
        fingerprint = Fingerprint(cache, only_immutable=True)
        read = partial(fingerprint.function, with_code=not self.is_named, ignored=self.ignored)
        try:
            text = read(self.function)
            if not self.is_named:  # One function may be memoized twice, with other arguments left out.
                text += repr(sorted(map(repr, self.ignored)))
            if self.key is not None and (key_text := read(self.key)):
                text += f"key({key_text})"
        except Exception:  # It holds an object that may change, or whose class raises when it is asked for its state.
            text = os.urandom(16).hex()  # So it gets results of its own.
        return text and f"#{hashlib.sha256(text.encode(errors='surrogatepass')).hexdigest()[:DIGEST_CHARACTERS]}"

    @property
    def prefix(self) -> str:
        """The beginning of all keys of the function."""
        return self.name + self._digest

    def of_call(self, args: Any, kwargs: dict[str, Any], cache: object) -> str:
        """Return the key of a call that uses `cache`. If there is a function `key`, `args` is its result.

        Raise UsageError, or any error of an argument's class, if the arguments cannot be told from others."""
        return f"{self.name}{self._digest}{shortened(self._arguments(args, kwargs, cache))}"

    def _arguments(self, args: Any, kwargs: dict[str, Any], cache: object) -> str:
        if self.key is not None:
            return f"={_text(cache, args)}"
        if self.ignored:
            args = tuple(value for position, value in enumerate(args) if position not in self.ignored)
            kwargs = {name: value for name, value in kwargs.items() if name not in self.ignored}
        keywords = [kwargs if self.sees_order else dict(sorted(kwargs.items()))] if kwargs else []
        if not _all_scalars(map(type, args)) or ("nan" in (text := repr(args)) and float in map(type, args)):
            return _text(cache, args, *keywords)
        return text + _keywords_text(cache, *keywords) if keywords else text


def _keywords_text(cache: object, keywords: dict[str, Any]) -> str:
    """Return `_text(cache, keywords)`, by a shorter way for a few short scalars."""
    if len(keywords) < COLUMN_ITEMS_MIN and _all_scalars(map(type, keywords.values())):
        text = f"{{{','.join([f'{name!r}:{value!r}' for name, value in keywords.items()])}}}"
        if len(text) <= TEXT_CHARACTERS_MAX and "nan" not in text:
            return text
    return _text(cache, keywords)


def _text(cache: object, *values: object) -> str:
    try:
        return "".join(map(Fingerprint(cache).text, values))
    except RecursionError:
        message = "an argument is nested too deeply to be part of a cache key"
        raise UsageError(message, hint="leave it out with memoize's ignore= or key=") from None


def ignored_names(function: Callable[..., Any], wanted: set[str | int], key: object) -> set[str | int]:
    """Return `wanted` with both the name and the position of each parameter in it, since callers may pass either.

    Raise UsageError for an item that is neither a parameter, nor a captured variable, nor the `self` of a method. If
    there is a function `key`, which stands for all arguments, a parameter is refused too."""
    held = {name for each in (function, key) if each is not None for layer in layers_of(each) for name in layer.held}
    unknown, found = wanted - held, set(wanted)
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


def _sees_order_of_keywords(function: Callable[..., Any]) -> bool:
    """Return True unless the function is known to have no `**kwargs`."""
    code = getattr(inspect.unwrap(function), "__code__", None)
    return code is None or bool(code.co_flags & inspect.CO_VARKEYWORDS)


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

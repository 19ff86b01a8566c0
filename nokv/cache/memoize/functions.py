"""Takes a callable apart into *layers*: its decorators, a partial or a method's `self`, and the function inside them.

A layer is *global* if it belongs to a function that a module or a class defines. A program has only one of it, so the
objects that it holds are as good as global variables. Any other layer may exist once for each customer or connection.
"""

import dis
import functools
import hashlib
import inspect
import sys
import traceback
from itertools import zip_longest
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

from nokv.cache.memoize.kinds import kind_of

LAYERS_MAX = 100  # ends a cycle of `__wrapped__`
_CODES_MAX = 1024
_UNASSIGNED = object()  # stands for a captured variable that has no value yet, and has no text


class Layer(NamedTuple):
    """One layer of a callable. `code` is a text for what it runs, and `held` has its values by their names."""

    code: str
    held: dict[str, Any]
    is_global: bool


def layers_of(function: Any, *, with_labels: bool = False) -> list[Layer]:
    """Return the layers of a callable, outermost first. `with_labels` adds names and annotations to what they hold."""
    chain = _chain(function)
    defined = _defined(chain)
    layers = []
    for each, inner in zip_longest(chain, chain[1:]):
        is_global = any(each is other for other in defined)
        if type(each) is FunctionType:
            module = each.__globals__.get("__name__")  # `functools.wraps` changes `__module__`
            if inner is not None and module == "nokv.cache.memoize.memo":  # Memoizing does not change a result.
                continue
            code = each.__code__
            text = f"def {'__main__' if module == '__mp_main__' else module}.{_code_text(code, id(code))}"
            held = _variables(each) | _attributes(each)
            if with_labels and inner is None:
                held |= {name: getattr(each, name) for name in ("__name__", "__doc__", "__type_params__")}
                held["__annotate__"] = each.__annotate__ or tuple(each.__annotations__.items())
        else:
            text, held = _other_layer(each, inner)
        if inner is not None:  # A decorator holds the function that it wraps.
            held = {name: value for name, value in held.items() if value is not inner}
        layers.append(Layer(text, held, is_global))
    return layers


def _chain(function: Any) -> list[Any]:
    """Return a callable and those that it wraps, outermost first."""
    chain: list[Any] = []
    while function is not None and len(chain) < LAYERS_MAX:
        chain.append(function)
        if isinstance(function, MethodType):
            function = function.__func__
        elif isinstance(function, functools.partial):
            function = function.func
        elif isinstance(function, type):
            function = None
        elif (wrapped := getattr(function, "__wrapped__", None)) is not None:
            function = wrapped
        else:
            call = getattr(type(function), "__call__", None)  # noqa: B004 (this wants the function itself)
            function = call if isinstance(call, FunctionType) else None
    return chain


def _defined(chain: list[Any]) -> list[Any]:
    """Return the callables whose layers are global."""
    innermost = chain[-1]
    if type(innermost) is not FunctionType or _is_nested(innermost):
        return []
    first, *others = innermost.__code__.co_qualname.split(".")
    found = innermost.__globals__.get(first)
    for name in others:
        found = getattr(found, "__dict__", {}).get(name)
    # If the module has the function already, further decorators were added later, perhaps once for each customer.
    if (published := _chain(found)) and published[-1] is innermost:
        return published
    # Its name may also lead elsewhere, as to the object that a framework's decorator has put in its place.
    if len(chain) == 1 or not _is_being_defined(innermost):
        return [innermost]
    return [each for each in chain if not isinstance(each, MethodType) and hasattr(each, "__qualname__")]


def _is_nested(function: FunctionType) -> bool:
    """Return True for a lambda, and for a function that another function defines."""
    code = function.__code__
    if "<" in code.co_qualname:  # `<locals>` or `<lambda>`
        return True
    # A `global` statement hides the outer function from the name. Type parameters set the flag too.
    return bool(code.co_flags & inspect.CO_NESTED) and "." not in code.co_qualname and not function.__type_params__


def _is_being_defined(function: FunctionType) -> bool:
    """Return True if a module or a class is applying the decorators that stand above `function`."""
    code = function.__code__
    last_line = max(line or 0 for _, _, line in code.co_lines())
    lines = range(code.co_firstlineno, last_line + 1)  # The first one is that of the first decorator.
    for frame, line in traceback.walk_stack(sys._getframe()):
        is_body = frame.f_globals is function.__globals__ and not frame.f_code.co_flags & inspect.CO_OPTIMIZED
        if is_body and frame.f_code.co_filename == code.co_filename and line in lines:
            return True
    return False


def _variables(function: FunctionType) -> dict[str, Any]:
    """Return the defaults and the captured variables of a function. A default of None says nothing."""
    code = function.__code__
    positional = reversed(code.co_varnames[: code.co_argcount])
    defaults = dict(zip(positional, reversed(function.__defaults__ or ()), strict=False))
    found = {name: value for name, value in (defaults | (function.__kwdefaults__ or {})).items() if value is not None}
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        try:
            found[name] = cell.cell_contents
        except ValueError:
            found[name] = None if name == code.co_name else _UNASSIGNED  # A function may call itself by its name.
    found.pop("__classdict__", None)  # A method's annotations capture all names of its class, which are like globals.
    return found


def _attributes(function: Any) -> dict[str, Any]:
    cls: Any = type(function)
    attributes = kind_of(cls).attributes(function)
    return {name: value for name, value in attributes.items() if not name.startswith("__")}


def _other_layer(function: Any, inner: object) -> tuple[str, dict[str, Any]]:
    """Return the code and the values of a callable that is no Python function."""
    cls = type(function)
    if isinstance(function, MethodType):
        return "method", {"self": function.__self__}
    if isinstance(function, BuiltinFunctionType):
        owner = function.__self__
        held = {} if owner is None or isinstance(owner, ModuleType) else {"self": owner}
        return f"{function.__module__}.{function.__qualname__}", held
    if isinstance(function, functools.partial):
        # These names cannot be those of keywords. The order of the keywords is that of the dict.
        return "partial", {"*": function.args, "**": tuple(_attributes(function).items()), **function.keywords}
    if inner is not None and inner is getattr(function, "__wrapped__", None):
        return f"{cls.__module__}:{cls.__qualname__}", _attributes(function)
    return "object", {"self": function}


@functools.lru_cache(maxsize=_CODES_MAX)
def _code_text(code: CodeType, _identity: int) -> str:
    """Return the name and the digest of `code`. Its id is an argument, so that `==` of code objects does not decide."""
    return f"{code.co_qualname}:{_digest(code)}"


def _digest(code: CodeType) -> str:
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
        return _digest(value)
    if isinstance(value, tuple):
        return f"({','.join(map(_constant, value))})"
    if isinstance(value, frozenset):  # Its order differs between processes.
        return f"{{{','.join(sorted(map(_constant, value)))}}}"
    return hex(value) if type(value) is int else repr(value)  # `repr` refuses a very long integer

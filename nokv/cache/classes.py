"""The names under which a cache stores the program's classes.

A name normally means the class that its module has under that name now. After a notebook cell has run again, or a
module was reloaded, cached objects therefore belong to the new class.

No module knows a class that a function has defined, and several such classes can have one name. The first of them that
this process stores gets that name. Each later one gets a private name with a random suffix, and so does a class that
its module has replaced. An object with a private name is a miss in other processes.
"""

import os
import sys
import weakref

_unlisted: weakref.WeakValueDictionary[str, type] = weakref.WeakValueDictionary()
"""The classes that cannot be found through their module, by their stored names."""
_first_owners: dict[str, weakref.ref[type]] = {}
"""The class that has got each name without a suffix. No other class gets it, even after that one has been freed."""
_private_names: weakref.WeakKeyDictionary[type, str] = weakref.WeakKeyDictionary()


def class_name(kind: type) -> str:
    """Return the full name of a class, which is the same in a script and in the processes that it spawns."""
    return f"{'__main__' if kind.__module__ == '__mp_main__' else kind.__module__}:{kind.__qualname__}"


def stored_name(kind: type) -> str:
    """Return a name for which `find_class` returns `kind`."""
    name = class_name(kind)
    listed = _in_module(name)
    if listed is kind:
        return name
    if listed is not None:  # Its module has replaced it.
        name = _private_name(kind)
    else:
        first_owner = _first_owners.setdefault(name, weakref.ref(kind))
        if first_owner() is not kind:
            name = _private_name(kind)
    _unlisted[name] = kind
    return name


def argument_name(kind: type) -> str:
    """Return the name of a class in the key of a memoized call.

    The same function may have defined a different class in another process, so such a class has its private name."""
    return _private_name(kind) if "<locals>" in kind.__qualname__ else stored_name(kind)


def find_class(name: str) -> type | None:
    """Return the class that a stored name means in this process, or None. This imports nothing."""
    listed = _in_module(name)
    return _unlisted.get(name) if listed is None else listed


def _private_name(kind: type) -> str:
    return _private_names.setdefault(kind, f"{class_name(kind)}#{os.urandom(8).hex()}")


def _in_module(name: str) -> type | None:
    """Return the class that a loaded module has under the name "module:qualified.name", or None."""
    module, _, path = name.partition(":")
    found: object = sys.modules.get(module)
    for part in path.split("."):
        found = getattr(found, "__dict__", {}).get(part)  # `getattr` could run a module's lazy import
    return found if isinstance(found, type) else None

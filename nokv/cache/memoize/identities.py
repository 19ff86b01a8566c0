"""Random names for captured objects that have no value, such as connections. No other object ever gets the same name.

An `id` would not do, because Python gives it to another object once the first has been freed.
"""

from __future__ import annotations

import os
import weakref

__all__ = ["Identity", "find_identity", "identity_of"]


class Identity:
    """The name of one object. It lasts as long as the object does, if that can have a weak reference. Otherwise it
    keeps the object alive, and lasts as long as a memoized function holds on to it."""

    def __init__(self) -> None:
        self.name = os.urandom(16).hex()
        self.anchor: object = None  # the object, or a weak reference to it


_weakly_anchored: dict[int, Identity] = {}
_strongly_anchored: weakref.WeakValueDictionary[int, Identity] = weakref.WeakValueDictionary()


def find_identity(value: object) -> Identity | None:
    """Return the identity that `value` has been given, or None."""
    return _weakly_anchored.get(id(value)) or _strongly_anchored.get(id(value))


def identity_of(value: object) -> Identity:
    """Return the identity of `value`, which gets one if it has none."""
    if (found := find_identity(value)) is not None:
        return found
    identity, key, known = Identity(), id(value), _weakly_anchored
    try:
        identity.anchor = weakref.ref(value, lambda _: known.pop(key, None))
    except TypeError:
        identity.anchor = value
        return _strongly_anchored.setdefault(key, identity)
    return known.setdefault(key, identity)

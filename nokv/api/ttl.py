"""The arguments `ttl` and `ttl_ms`, and the warning for a `ttl` that is a bare number.

Such a number means milliseconds. A programmer who means seconds loses data, and gets no error.
"""

import sys
import warnings
from typing import cast

from nokv.api.numeric import python_scalar
from nokv.api.types import Ttl, timedelta
from nokv.errors import UsageError

__all__ = ["milliseconds"]

_MILLISECOND = timedelta(milliseconds=1)
_has_warned = False


def milliseconds(ttl: Ttl, ttl_ms: int | None) -> int | None:
    """Return the time to live that one of the two arguments gives, or None. The write checks its range.

    Call this on the program's own thread, so that the warning can name its line."""
    if ttl is None:
        return ttl_ms
    if ttl_ms is not None:
        raise UsageError("ttl and ttl_ms say the same thing twice", hint="give one of them")
    if not isinstance(ttl, timedelta):
        ttl = cast("int | timedelta", python_scalar(ttl))
    if isinstance(ttl, timedelta):
        return ttl // _MILLISECOND + bool(ttl % _MILLISECOND)  # Round up, so that no value expires early.
    if not _has_warned and type(ttl) is int:
        _warn(ttl)
    return ttl


def _warn(ttl: int) -> None:
    """Warn at the innermost frame of the program. If the call is a task of its own, that frame runs the event loop.

    By default, Python shows a DeprecationWarning only for `__main__`. The warning therefore counts as one of that
    module, unless a filter names the module that made the call. Filters by category or text apply as usual."""
    import re

    global _has_warned
    _has_warned = True
    frame = sys._getframe()
    while frame.f_back and str(frame.f_globals.get("__name__")).startswith(("nokv.", "asyncio.")):
        frame = frame.f_back
    module = str(frame.f_globals.get("__name__"))
    patterns = [pattern for _, _, kind, pattern, _ in warnings.filters if issubclass(DeprecationWarning, kind)]
    is_named = any(pattern is not None and re.match(pattern, module) for pattern in patterns)
    message = f"ttl={ttl} means {ttl} milliseconds, not seconds. Write ttl=timedelta(seconds=...), or ttl_ms={ttl}"
    warnings.warn_explicit(
        message, DeprecationWarning, frame.f_code.co_filename, frame.f_lineno, module if is_named else "__main__"
    )

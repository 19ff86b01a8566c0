"""The two arguments that give a time to live: `ttl` is a timedelta, and `ttl_ms` a number of milliseconds."""

from nokv.api.numeric import python_scalar
from nokv.api.types import Ttl, timedelta
from nokv.errors import UsageError

_MILLISECOND = timedelta(milliseconds=1)


def milliseconds(ttl: Ttl, ttl_ms: int | None) -> int | None:
    """Return the time to live that one of the two arguments gives, or None. The write checks its range.

    A bare number as `ttl` is refused. Other stores read it as seconds, and a wrong guess of its unit would either
    lose the value early or keep it for too long.
    """
    if ttl is None:
        return ttl_ms
    if ttl_ms is not None:
        raise UsageError("ttl and ttl_ms say the same thing twice", hint="give one of them")
    time = ttl if isinstance(ttl, timedelta) else python_scalar(ttl)
    if not isinstance(time, timedelta):
        number = time if type(time) in (int, float) else "..."
        raise UsageError(
            f"ttl must be a timedelta, not {time!r}",
            hint=f"write ttl=timedelta(seconds={number}) for seconds, or ttl_ms={number} for milliseconds",
        )
    return time // _MILLISECOND + bool(time % _MILLISECOND)  # Round up, so that no value expires early.

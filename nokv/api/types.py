"""Type aliases that all stores share. Pure."""

from collections.abc import Callable, Iterable, Mapping
from datetime import timedelta as timedelta
from typing import TYPE_CHECKING, Literal

# A key, its value, and the Unix time in milliseconds at which it expires (None if it does not).
Row = tuple[bytes, bytes, int | None]

Buffer = bytes | bytearray | memoryview

if TYPE_CHECKING:
    from collections.abc import Buffer as AnyBuffer
    from typing import Protocol

    class Named(Protocol):
        """The handle of a family, of any kind of store."""

        @property
        def name(self) -> str: ...

    BytesLike = AnyBuffer
    FamilyLike = Named | str | int | None  # None is the plain family.
else:
    BytesLike = Buffer
    FamilyLike = object

Pairs = Iterable[tuple[Buffer, BytesLike]] | Mapping[bytes, bytes]

# `get(key, UNREAD)` is a test of presence. A directory then returns True instead of a copy of the value.
UNREAD = object()

# A time to live, or None for a value that does not expire.
Ttl = timedelta | None

# A time limit in seconds. None selects the default of the handle, or no limit if it has none.
Timeout = float | timedelta | None

# The keys with first <= key < last. None as `last` means that there is no upper bound.
Range = tuple[bytes, bytes | None]

# Takes a key, its pending value and its stored one, and returns the value that the commit will store.
Completer = Callable[[bytes, bytes, bytes | None], bytes]

# None selects the strongest level that the store has.
Isolation = Literal["serializable", "snapshot"] | None

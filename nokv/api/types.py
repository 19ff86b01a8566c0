"""Type aliases that all stores share. Pure."""

from collections.abc import Iterable
from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    from datetime import timedelta as timedelta
else:
    from _datetime import timedelta  # on Python 3.11, `datetime` first defines all its classes in Python

# A key, its value, and the Unix time in milliseconds at which it expires (None if it does not).
Row = tuple[bytes, bytes, int | None]

Buffer = bytes | bytearray | memoryview

if TYPE_CHECKING:
    from typing import Protocol

    from typing_extensions import Buffer as AnyBuffer

    class Array(Protocol):
        """A numpy array, whose stubs declare it a buffer only from Python 3.12 on."""

        @property
        def __array_interface__(self) -> object: ...

    class Named(Protocol):
        """The handle of a family, of any kind of store."""

        @property
        def name(self) -> str: ...

    BytesLike = AnyBuffer | Array
    FamilyLike = Named | str | int | None  # None is the plain family.
else:
    BytesLike = Buffer
    FamilyLike = object

Pairs = Iterable[tuple[Buffer, BytesLike]] | dict[bytes, bytes]

# `get(key, UNREAD)` is a test of presence. A directory then returns True instead of a copy of the value.
UNREAD = object()

# A time to live, or None for a value that does not expire.
Ttl = timedelta | None

# A time limit in seconds. None selects the default of the handle, or no limit if it has none.
Timeout = float | timedelta | None

# The keys with first <= key < last. None as `last` means that there is no upper bound.
Range = tuple[bytes, bytes | None]

# None selects the strongest level that the store has.
Isolation = Literal["serializable", "snapshot"] | None

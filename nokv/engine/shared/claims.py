"""The claims of a shared directory, which are in its control page (docs/internals/formats/shared.md).

The page has little room, so it gets a coarser form of a large claim. The owner's process also keeps the exact keys, so
that the threads of a function never wait for it when they write other keys.
"""

from __future__ import annotations

import contextlib
import struct
import time
from typing import Any, cast

from nokv._ext.base.crc32c import crc32c
from nokv._ext.shared.controlpage import ControlPage
from nokv.api.ranges import coarsened
from nokv.api.types import Range
from nokv.engine.claims import Claim, Claims, Edit
from nokv.engine.shared.folder import PAGE_BYTES, Word
from nokv.env.locks import collector_paused
from nokv.errors import Closed

__all__ = ["SharedClaims", "decode_claims", "encode_claims"]

TABLE_AT = 512
TABLE_BYTES = PAGE_BYTES - TABLE_AT
CLAIM_BYTES_MAX = 1024
"""Maximum size of the ranges of one claim. A claim that does not fit beside the others gets less, or else waits."""
FORMAT = 1
_TABLE = struct.Struct("<IHH")  # the checksum of the rest, the format, and the size of the claims
_CLAIM = struct.Struct("<QQQ?H")  # rank, owner, until_ns, holds, and the number of ranges
_RANGE = struct.Struct("<HH")  # the sizes of the bounds; an end of size 0 means no bound

_exact_keys: dict[tuple[int, int], list[Range]] = {}  # by the rank and the owner of each claim of this process


class SharedClaims(Claims):
    """The claims of all processes, as one member sees them."""

    def __init__(self) -> None:
        super().__init__()
        self._read: tuple[int, list[Claim]] = (0, [])  # the version that was decoded last, and its claims

    def release(self, db: Any, rank: int) -> None:
        for name in [name for name in list(_exact_keys) if name[0] == rank]:
            _exact_keys.pop(name, None)
        with contextlib.suppress(Closed):  # The claim has ended with the member's slot.
            db._check_open()
            super().release(db, rank)

    def _precedes(self, db: Any, claim: Claim, rank: int, keys: list[Range]) -> bool:
        exact = _exact_keys.get((claim.rank, claim.owner))
        if not super()._precedes(db, claim if exact is None else claim._replace(keys=exact), rank, keys):
            return False
        try:
            if _page(db).is_taken(claim.owner):
                return True
        except OSError:
            db._check_open()  # another thread has closed the descriptor
            raise
        self._change(db, lambda claims: [other for other in claims if other.owner != claim.owner])
        return False

    def _owner(self, db: Any) -> int:
        return _page(db).slot

    def _current(self, db: Any) -> list[Claim]:
        page = _page(db)
        version, claims = self._read
        if version != page[Word.CLAIMS]:
            with collector_paused, page:
                version, table = page[Word.CLAIMS], bytes(page.map[TABLE_AT:])
            claims = decode_claims(table) if version else []
            self._read = version, claims
        now_ns = time.monotonic_ns()
        if version and (not claims or any(claim.until_ns <= now_ns for claim in claims)):
            self._change(db, list)  # This drops the expired claims, so that writes need not come here any more.
        return claims

    def _add(self, db: Any, new: Claim) -> bool:
        name = new.rank, new.owner
        _exact_keys[name] = new.keys
        stored = [claim for claim in self._current(db) if (claim.rank, claim.owner) != name]
        bytes_max = min(CLAIM_BYTES_MAX, (TABLE_BYTES - len(encode_claims(stored))) // 2)
        new = new._replace(keys=coarsened(new.keys, lambda keys: _size_of(keys) <= bytes_max))
        has_room = False

        def add(claims: list[Claim]) -> list[Claim]:
            nonlocal has_room
            others = [claim for claim in claims if (claim.rank, claim.owner) != name]
            has_room = len(encode_claims([*others, new])) <= TABLE_BYTES
            return [*others, new] if has_room else others

        self._change(db, add)
        return has_room

    def _change(self, db: Any, edit: Edit) -> None:
        page = _page(db)
        with collector_paused, page:
            version, now_ns = page[Word.CLAIMS], time.monotonic_ns()
            stored = decode_claims(bytes(page.map[TABLE_AT:])) if version else []
            claims = edit([claim for claim in stored if now_ns < claim.until_ns])
            table = encode_claims(claims)
            page.map[TABLE_AT : TABLE_AT + len(table)] = table
            page[Word.CLAIMS] = max(version + 1, now_ns) if claims else 0  # No version comes twice.


def _page(db: Any) -> ControlPage:
    _, page = db._membership()
    return cast("ControlPage", page)


def _size_of(keys: list[Range]) -> int:
    return sum(_RANGE.size + len(first) + len(end or b"") for first, end in keys)


def encode_claims(claims: list[Claim]) -> bytes:
    parts: list[bytes] = []
    for rank, owner, until_ns, holds, keys in claims:
        parts.append(_CLAIM.pack(rank, owner, until_ns, holds, len(keys)))
        for first, end in keys:
            parts += _RANGE.pack(len(first), len(end or b"")), first, end or b""
    body = b"".join(parts)
    checked = _TABLE.pack(0, FORMAT, len(body))[4:] + body
    return crc32c(checked).to_bytes(4, "little") + checked


def decode_claims(table: bytes) -> list[Claim]:
    """Return the claims at the start of `table`. A table that a dying process has left half written has none."""
    claims: list[Claim] = []
    try:
        checksum, form, size = _TABLE.unpack_from(table)
        table, at = table[: _TABLE.size + size], _TABLE.size
        if form != FORMAT or checksum != crc32c(table[4:]):
            return []
        while at < len(table):
            rank, owner, until_ns, holds, count = _CLAIM.unpack_from(table, at)
            at += _CLAIM.size
            keys: list[Range] = []
            for _ in range(count):
                first_size, end_size = _RANGE.unpack_from(table, at)
                first, end = struct.unpack_from(f"{first_size}s{end_size}s", table, at + _RANGE.size)
                at += _RANGE.size + first_size + end_size
                keys.append((first, end or None))
            claims.append(Claim(rank, owner, until_ns, holds, keys))
    except struct.error:
        return []
    return claims

"""The hidden family that holds the declarations of a database, and the keys of its rows. Pure.

They are ordinary rows, so backups, promotions and replication carry them in order with the records that they describe.
See docs/internals/formats/declarations.md.
"""

from nokv.errors import UsageError

RECORDS_FAMILY = "nokv:records"
DECLARATIONS, EXPIRY_MARKS, OWN_ROWS = b"d", b"e", b"f"
"""The first byte of each kind of key. One scan from DECLARATIONS up to OWN_ROWS finds all that a writer must know."""


def declaration_key(family: str) -> bytes:
    return DECLARATIONS + family.encode()


def expiry_mark_key(family: str) -> bytes:
    """Return the key that exists if an entry of one of the family's indexes may have a time to live."""
    return EXPIRY_MARKS + family.encode()


def own_prefix(family: str) -> bytes:
    """Return the prefix of the family's counter and of all its entries."""
    name = family.encode()
    return OWN_ROWS + bytes([len(name)]) + name


def split_own_key(key: bytes) -> tuple[str | None, bytes]:
    """Return the family whose `own_prefix` begins `key`, and the rest. Any other key is returned whole, after None."""
    if not key.startswith(OWN_ROWS) or len(key) < 2 or len(key) < (end := 2 + key[1]):
        return None, key
    return key[2:end].decode(errors="replace"), key[end:]


def counter_key(family: str) -> bytes:
    """Return the key of the highest number that `add` has reserved, as decimal text."""
    return own_prefix(family) + b"\0"


def index_prefix(family: str, number: int) -> bytes:
    """Return the prefix of the entries of one index, whose number is above 0."""
    size = (number.bit_length() + 7) // 8
    return own_prefix(family) + bytes([size]) + number.to_bytes(size)


def entries_range(family: str) -> tuple[bytes, bytes]:
    """Return the range of the entries of all indexes that the family has or has had."""
    return counter_key(family) + b"\0", own_prefix(family) + b"\xff"


def ranges_of(family: str) -> list[tuple[bytes, bytes]]:
    """Return the ranges of all rows that belong to a family, which go when it is dropped."""
    single_keys = declaration_key(family), expiry_mark_key(family)
    return [*((key, key + b"\0") for key in single_keys), (own_prefix(family), own_prefix(family) + b"\xff")]


def check_not_hidden(family: str) -> None:
    """Raise UsageError for the hidden family, which cannot be dropped or declared, or be named in a command."""
    if family == RECORDS_FAMILY:
        hint = "choose another name; nokv describe shows the declarations"
        raise UsageError(f"the family {family!r} holds the declarations of the others", hint=hint)

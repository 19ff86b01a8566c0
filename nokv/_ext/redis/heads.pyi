from typing import final

SPACES: bytes

def encode_head(entry: Entry) -> bytes: ...
def decode_head(space: Space, key: bytes, head: bytes) -> Entry: ...

@final
class Space:
    number: int
    prefix: bytes
    counters: bytes
    expiries: bytes
    field_expiries: bytes
    heads: bytes
    members: bytes
    def __init__(self, number: int) -> None: ...

@final
class Entry:
    key: bytes
    value: bytes
    rows: bytes
    kind: int
    version_token: int
    size: int
    expires_ms: int
    stored_expiry: int
    field_expiry_ms: int
    stored_field_expiry: int
    fields: list[int]
    def __init__(self, key: bytes, kind: int, rows: bytes) -> None: ...

from nokv._ext.base.batch import WriteBatch
from nokv._ext.read.view import Store

def sweep(
    core: Store,
    sequence: int,
    low: bytes,
    high: bytes,
    safe: int,
    write_family: int,
    default_family: int,
    *,
    promoted: bool,
    limit: int,
    now_ms: int = 0,
    batch: WriteBatch | None = None,
    locks: bool = False,
    deleted_below: int = 0,
    plain_family: int = 0,
    keep: int = 0,
    skip: int = 0,
    read_ahead: int = 0,
    swept_ts: int = 0,
) -> tuple[bytes | None, int, int, int, int, int]: ...
def sample_keys(batch: WriteBatch, write_family: int, count: int, seed: int, key_bytes_max: int) -> list[bytes]: ...
def find_commits(
    core: Store,
    sequence: int,
    low: bytes,
    high: bytes,
    write_family: int,
    batch: WriteBatch,
    row_family: int,
    row_prefix: bytes,
    *,
    after_ts: int,
    until_ts: int,
    old_sequence: int,
    entries_max: int,
    bytes_max: int,
) -> bytes | None: ...
def index_batch(
    batch: WriteBatch,
    write_family: int,
    lock_family: int,
    row_family: int,
    row_prefix: bytes,
    borders: list[bytes],
    touched_max: int,
) -> list[bytes] | None: ...

from typing import final

@final
class RegionCommands:
    request_id: int
    region_id: int
    store_id: int
    conf_version: int
    version: int
    read_ts: int
    seen_ts: int
    rank: int
    deadline_ms: int
    answer_bytes_max: int
    write: bool
    more: bool
    follower: bool
    ts_reached: bool
    commands: bytes
    passing: tuple[int, ...]
    key_regions: tuple[int, ...]
    def __init__(
        self, commands: bytes, region_id: int = 0, store_id: int = 0, conf_version: int = 0, version: int = 0
    ) -> None: ...

@final
class RegionReply:
    request_id: int
    commit_ts: int
    resume_ts: int
    waited_ms: int
    more: bool
    results: bytes
    error: bytes
    def __init__(
        self, request_id: int = 0, results: bytes = b"", commit_ts: int = 0, resume_ts: int = 0, waited_ms: int = 0
    ) -> None: ...

def encode_request(groups: list[RegionCommands], dropped: tuple[int, ...] = ()) -> bytes: ...
def encode_response(replies: list[RegionReply]) -> bytes: ...
def encode_raft_batch(from_node: int, to_node: int, payload: bytes) -> bytes: ...
def decode_request(data: bytes) -> tuple[list[RegionCommands], list[int]]: ...
def decode_response(data: bytes) -> list[RegionReply]: ...
def decode_raft_batch(data: bytes) -> tuple[int, int, bytes]: ...

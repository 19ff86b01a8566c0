from collections import deque
from collections.abc import Callable
from typing import Any, final

from nokv._ext.redis.keyspace import Keyspace
from nokv._ext.redis.parser import Parser, ProtocolError
from nokv._ext.redis.replies import Output

OUTPUT_BYTES_LIMIT: int
COMMANDS: dict[bytes, CommandCore]
PAUSE: list[bytes]

class NeedsThread(Exception): ...

class CommandCore:
    name: str
    function: Callable[..., Any] | None
    shortcut: Callable[..., Any] | None
    subcommands: dict[bytes, Any]
    index: int
    arity: int
    name_words: int
    writes: bool
    reads: bool
    grows: bool
    direct: bool
    scriptable: bool

def find_command(words: list[bytes]) -> CommandCore | None: ...

class Executor(Keyspace):
    loop_ns_max: int
    command: CommandCore
    client: Any
    protocol: int
    may_block: bool
    was_blocked: bool
    refusal: str | None
    slow: list[tuple[list[bytes], int, Any]]
    def attempt(self, command: CommandCore, words: list[bytes]) -> Any: ...
    def savepoint(self) -> tuple[Any, ...]: ...
    def roll_back(self, savepoint: tuple[Any, ...]) -> None: ...
    def stored_writes(self) -> dict[bytes, bytes | None]: ...
    def write_to(self, db: Any) -> int: ...

class Session:
    ahead: deque[list[bytes] | ProtocolError]
    parser: Parser
    output: Output
    db: int
    last_command: CommandCore | None
    fast_path: FastPath | None
    transport: Any
    queued: list[Any] | None
    topics: dict[bytes, dict[bytes, None]]
    denied: dict[str, str]
    tracking: Any
    heard_s: float
    busy: bool
    closing: bool
    ended: bool
    reading: bool
    writing: bool
    def data_received(self, data: bytes) -> None: ...

@final
class FastPath:
    reports_changes: bool
    def __init__(
        self, call: Executor, db: Any, observer: Any, watchers: dict[Any, Any], blocked: dict[Any, Any]
    ) -> None: ...
    def serve(self, client: Session) -> list[bytes] | ProtocolError | None: ...
    def serve_ready(self) -> None: ...

from typing import Self, final

def load_zstd() -> None: ...

@final
class ZstdCompressor:
    def __new__(cls, level: int, dictionary: bytes = b"") -> Self: ...

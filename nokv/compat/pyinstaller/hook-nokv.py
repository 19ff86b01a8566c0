"""Lists the compiled modules and their imports, because PyInstaller finds imports only in Python code."""

from pathlib import Path

import nokv

_COMPILED = Path(nokv.__path__[0], "_ext").glob("*/*.so")

hiddenimports = [
    *sorted({f"nokv._ext.{path.parent.name}.{path.name.partition('.')[0]}" for path in _COMPILED}),
    *("nokv.api", "nokv.api.arguments", "nokv.api.numeric", "nokv.api.ttl", "nokv.api.types", "nokv.errors"),
    *("nokv.api.derived", "nokv.api.hidden", "nokv.api.losses", "nokv.api.schema.keepers", "nokv.api.schema.unknown"),
    *("collections.abc", "contextvars", "decimal", "json", "numbers"),
    *("nokv.cluster.raft.errors", "nokv.cluster.raft.storage", "nokv.cluster.raft.types"),
    *("_blake2", "_signal", "bisect", "collections", "copy", "datetime", "enum", "hashlib", "importlib", "signal"),
    *("itertools", "logging", "mmap", "os", "re", "struct", "sys", "threading", "time", "types", "weakref", "zlib"),
    *("functools", "operator", "uuid", "hpack", "hpack.table", "msgspec.msgpack", "zstandard", "zstandard.backend_c"),
]
warn_on_missing_hiddenimports = False  # hpack and msgspec belong to extras

"""Named connections: `@prod` stands for an address and a certificate folder in the user's connections.toml."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import NamedTuple

from nokv.errors import NotFound, UsageError

__all__ = ["Connection", "connection_of", "connections_path"]

_EXAMPLE = 'a connection has the lines [NAME], address = "HOST:PORT" and perhaps tls_dir = "FOLDER"'


class Connection(NamedTuple):
    address: str  # a URL or a path
    tls_dir: str | None


def connections_path() -> Path:
    return Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "nokv", "connections.toml")


def connection_of(target: str) -> Connection | None:
    """Return the connection that `@NAME` stands for. Return None if it is a path, or if the user has no connections.

    Raise NotFound for an unknown name, and UsageError for a mistake in the file.
    """
    if not target.startswith("@") or "/" in target or os.path.isdir(target) or not connections_path().exists():
        return None
    import tomllib

    from nokv.env.text import decode_text

    path, name = connections_path(), target[1:]
    try:
        tables = tomllib.loads(decode_text(path.read_bytes(), str(path)))
    except (ValueError, RecursionError) as error:
        raise UsageError(f"{path} is not TOML: {error}", hint=_EXAMPLE) from None
    if name not in tables:
        raise NotFound(f"{path} has no connection {name}", hint=f"it has {', '.join(tables) or 'none'}")
    fields = tables[name]
    if not (
        isinstance(fields, dict)
        and {"address"} <= fields.keys() <= set(Connection._fields)
        and all(isinstance(value, str) and value and value.isprintable() for value in fields.values())
    ):
        raise UsageError(f"{path}: the connection {name} is malformed", hint=_EXAMPLE)

    def located(folder: str) -> str:
        return str(path.parent / os.path.expanduser(folder))

    address = fields["address"]
    if "://" not in address:
        address = f"nokv://{address}" if re.fullmatch(r"[^/]+:\d+", address) else located(address)
    return Connection(address, located(fields["tls_dir"]) if "tls_dir" in fields else None)

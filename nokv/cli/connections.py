"""Named connections: `@prod` stands for an address and a certificate folder in the user's connections.toml."""

import os
import re
from typing import TYPE_CHECKING, Any, NamedTuple

from nokv.errors import NoKVError, NotFound, UsageError

if TYPE_CHECKING:
    from pathlib import Path

_EXAMPLE = 'a connection has the lines [NAME], address = "HOST:PORT" and perhaps tls_dir = "FOLDER"'


class Connection(NamedTuple):
    address: str  # a URL or a path
    tls_dir: str | None


def connections_path() -> Path:
    """Return the path of connections.toml, which need not exist."""
    from pathlib import Path  # Every command imports this module, and few name a connection.

    return Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "nokv", "connections.toml")


def is_connection_name(target: str) -> bool:
    """Return True for `@NAME`. `./@NAME` and `@NAME/data` are paths."""
    return target.startswith("@") and "/" not in target.rstrip("/")


def connection_names() -> list[str]:
    """Return `@NAME` for each connection, for completion. Using a connection reports a mistake in the file."""
    try:
        return [f"@{name}" for name in _read_tables(connections_path()) if name.isprintable()]
    except NoKVError, OSError:
        return []


def connection_of(target: str) -> Connection:
    """Return the connection `@NAME`. Raise NotFound if there is none, and UsageError for a mistake in the file."""
    path = connections_path()
    name = target[1:]  # without the @

    # 1. Find the table of this name.
    try:
        tables = _read_tables(path)
    except FileNotFoundError:
        hint = f"check HOME and XDG_CONFIG_HOME, which sudo and cron change; write ./{target} for a folder of this name"
        raise NotFound(f"no connection {target}, because {path} does not exist", hint=hint) from None
    if name not in tables:
        raise NotFound(f"{path} has no connection {name}", hint=f"it has {', '.join(tables) or 'none'}")

    # 2. Check it. It must have `address`, may have `tls_dir`, and each value is a line of text.
    fields = tables[name]
    if not (
        isinstance(fields, dict)
        and {"address"} <= fields.keys() <= set(Connection._fields)
        and all(isinstance(value, str) and value and value.isprintable() for value in fields.values())
    ):
        raise UsageError(f"{path}: the connection {name} is malformed", hint=_EXAMPLE)

    def located(folder: str) -> str:
        """Return the absolute path of a folder. A relative one starts at the folder of connections.toml."""
        return str(path.parent.absolute() / os.path.expanduser(folder))

    # 3. An address that is not a URL is either HOST:PORT or a folder.
    address = fields["address"]
    if "://" not in address:
        address = f"nokv://{address}" if re.fullmatch(r"[^/]+:\d+", address) else located(address)
    return Connection(address, located(fields["tls_dir"]) if "tls_dir" in fields else None)


def _read_tables(path: Path) -> dict[str, Any]:
    import tomllib

    from nokv.env.text import decode_text

    try:
        return tomllib.loads(decode_text(path.read_bytes(), str(path)))
    except (ValueError, RecursionError) as error:
        raise UsageError(f"{path} is not TOML: {error}", hint=_EXAMPLE) from None

"""Lets each option of a server come from a flag, an environment variable or a TOML file, in that order.

`--max-connections` of `nokv serve` is also NOKV_SERVE_MAX_CONNECTIONS, and `max-connections` in the table `[serve]` of
the file that `--config-file` names. A key above the first table applies to every server that has the option.
"""

import difflib
import re
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from nokv.env.paths import expand_home
from nokv.errors import UsageError

SECTIONS = ("serve", "coordinator", "meta-root", "grpc", "redis", "dashboard")
SHARED_KEYS = (
    "tls-dir",
    "cert-file",
    "key-file",
    "ca-file",
    "insecure-listen",
    "log-level",
    "max-connections",
    "max-concurrent-streams",
)
FILE_BYTES_MAX = 1 << 20


def configurable[C: click.Command](section: str) -> Callable[[C], C]:
    """Decorate a click command: give its options their environment variables, and add `--config-file`."""
    assert section in SECTIONS

    prefix = f"NOKV_{section.upper().replace('-', '_')}_"

    def decorate(command: C) -> C:
        options = [parameter for parameter in command.params if isinstance(parameter, click.Option)]
        for option in options:
            earlier = [option.envvar] if isinstance(option.envvar, str) else list(option.envvar or ())
            name = option.opts[0][len("--") :]
            option.envvar = [prefix + name.upper().replace("-", "_"), *earlier]
        by_key = {flag[len("--") :]: option for option in options for flag in option.opts if flag.startswith("--")}

        def load(context: click.Context, _option: click.Parameter, path: str | None) -> None:
            if path is not None and not context.resilient_parsing:
                context.default_map = _defaults(Path(path), section, by_key)

        command.params.append(
            click.Option(
                ["--config-file"],
                type=click.Path(),
                envvar="NOKV_CONFIG_FILE",
                is_eager=True,
                expose_value=False,
                callback=load,
                help=f"Read options from this TOML file. Each is also a variable, such as {prefix}ADDR.",
            )
        )
        return command

    return decorate


def _defaults(path: Path, section: str, by_key: dict[str, click.Option]) -> dict[str, Any]:
    """Return the values that the file gives the options of this server. Its table overrides the shared keys."""
    document = _read(path)
    values = {}
    # At the top level, a table must be that of a server, and any other key a shared one.
    for key, value in document.items():
        if key not in (SECTIONS if isinstance(value, dict) else SHARED_KEYS):
            raise _unknown(path, key, [*SECTIONS, *SHARED_KEYS], f"put it into a table such as [{section}]")
        if key in by_key and not isinstance(value, dict):
            values[key] = value

    for key, value in document.get(section, {}).items():
        if key not in by_key:
            raise _unknown(path, f"{section}.{key}", [f"{section}.{key}" for key in by_key], f"nokv {section} --help")
        values[key] = value
    return {str(by_key[key].name): _value(path, key, by_key[key], value) for key, value in values.items()}


def _read(path: Path) -> dict[str, Any]:
    with path.open("rb") as file:
        data = file.read(FILE_BYTES_MAX + 1)  # One more byte reveals a larger file.
    if len(data) > FILE_BYTES_MAX:
        raise UsageError(f"{path} is too large for a configuration file")
    try:
        return tomllib.loads(data.decode("utf-8-sig"))
    except (ValueError, RecursionError) as error:
        hint = "a topology file in JSON belongs to --config" if data.lstrip().startswith(b"{") else ""
        raise UsageError(f"{path} is not a TOML file in UTF-8: {error}", hint=hint) from None


def _value(path: Path, key: str, option: click.Option, value: Any) -> Any:
    """Validate a value as if it were given on the command line. A relative path is relative to the file."""
    items = value if option.multiple and isinstance(value, list) else [value]
    # Only scalars are allowed. A flag needs a boolean, and no other option takes one.
    if any(not isinstance(item, str | int | float) or isinstance(item, bool) != option.is_flag for item in items):
        wanted = "true or false" if option.is_flag else "a string or a number"
        raise UsageError(f"{path}: {key} must be {wanted}{', or a list of them' if option.multiple else ''}")

    # Let click check the text of each item, as it checks a word of the command line.
    texts = [_located(path.parent, text) if _is_path(key, option, text) else text for text in map(str, items)]
    try:
        checked = [option.type.convert(text, None, None) for text in texts]
    except click.BadParameter as error:
        raise UsageError(f"{path}: {key}: {error.message}") from None
    return checked if option.multiple else checked[0]


def _located(folder: Path, text: str) -> str:
    """Return a path relative to `folder`. `@NAME` stays a named connection, unless it exists there."""
    located = folder / expand_home(text)
    looks_like_connection = re.fullmatch(r"@[^/]*/*", text)  # @NAME, perhaps with slashes at its end
    return text if looks_like_connection and not located.exists() else str(located)


def _is_path(key: str, option: click.Option, text: str) -> bool:
    """Return True if `text` names a file or a directory. `db` and `backups` also take an address or a URL."""
    if key in ("db", "backups"):
        return "://" not in text and not re.fullmatch(r"[^/]+:\d+", text)  # neither a URL nor HOST:PORT
    return isinstance(option.type, click.Path)


def _unknown(path: Path, key: str, known: list[str], otherwise: str) -> UsageError:
    """Return the error for an unknown key. Its hint is a similar key, or else `otherwise`."""
    near = difflib.get_close_matches(key, known, n=1, cutoff=0.8)
    return UsageError(f"{path}: {key!r} is not known here", hint=f"did you mean {near[0]}?" if near else otherwise)

"""Generate the reference pages of the manual from the docstrings of the public API and from the commands.

The API is read from the imported objects, because many methods are compiled and have no Python source to parse.
"""

from __future__ import annotations

import inspect
import pkgutil
import re
from collections.abc import Iterator
from typing import Any

import click

import nokv
from nokv.cli.main import SECTIONS
from nokv.cli.tree import context_of, every_command, summaries

SIGNATURE_WIDTH = 80
API = {
    "embedded": (
        "Embedded database",
        [f"nokv:{name}" for name in ("open", "DB", "Family", "Snapshot", "Transaction", "WriteBatch", "Iterator")],
    ),
    "cluster": (
        "Cluster client",
        [
            "nokv:connect",
            "nokv.client:ClusterClient",
            *(f"nokv.client.blocking:Cluster{name}" for name in ("Family", "Snapshot", "Transaction", "Iterator")),
        ],
    ),
    "asyncio": (
        "Asyncio",
        [
            *(f"nokv.aio:{name}" for name in nokv.aio.__all__),
            "nokv.client:connect_async",
            "nokv.client:AsyncClusterClient",
        ],
    ),
    "tools": (
        "Cache, maintenance and testing",
        [
            *(f"nokv:{name}" for name in ("Cache", "check", "repair", "destroy")),
            *(f"nokv.backup.create:create_from_{name}" for name in ("database", "open_directory", "cluster")),
            "nokv.backup.restore:restore",
            "nokv.backup.restore:verify",
            "nokv.backup.prune:prune",
            "nokv.local.etcd:EtcdThread",
            "nokv.local.faults:inflict",
        ],
    ),
    "errors": ("Errors", [f"nokv:{name}" for name in nokv.__all__ if name in vars(nokv.errors)]),
}
"""Maps the name of a page to its title and its objects."""


def pages() -> dict[str, str]:
    """Return the Markdown of each page, by file name."""
    found = {"commands.md": "\n\n".join(_commands()) + "\n"}
    for page, (title, names) in API.items():
        found[f"{page}.md"] = "\n\n".join([f"# {title}", *(part for name in names for part in _object(name))]) + "\n"
    return found


def _object(path: str) -> Iterator[str]:
    value, name = pkgutil.resolve_name(path), path.replace(":", ".")
    yield f"## `{name}`"
    if not inspect.isclass(value):
        yield from (_signature(name, value), _prose(inspect.getdoc(value)))
        return
    if issubclass(value, BaseException):
        yield "Subclass of " + ", ".join(f"`{base.__name__}`" for base in value.__bases__) + "."
    yield _prose(inspect.getdoc(value))
    if issubclass(value, BaseException):
        return
    if path in ("nokv:Cache", "nokv.local.etcd:EtcdThread"):  # the other classes come from a function or a method
        yield _signature(name, value)
    for member in sorted(dir(value)):
        owner = next(base for base in value.__mro__ if member in vars(base)) if member[0] != "_" else object
        if not owner.__module__.startswith("nokv"):
            continue
        attribute = getattr(value, member)
        text = inspect.getdoc(attribute) if callable(attribute) or inspect.isdatadescriptor(attribute) else None
        if callable(attribute):
            yield from (f"### `{value.__name__}.{member}()`", _signature(member, attribute), _prose(text))
        elif text:
            yield from (f"### `{value.__name__}.{member}`", _prose(text))


def _signature(name: str, function: Any) -> str:
    try:
        signature = inspect.signature(function)
    except ValueError:  # compiled without a signature
        return f"```python\n{name}(...)\n```"
    without_self = signature.replace(parameters=[p for p in signature.parameters.values() if p.name != "self"])
    text = f"{'async ' * inspect.iscoroutinefunction(function)}{name}{without_self}"
    if len(text) > SIGNATURE_WIDTH:  # one parameter per line; a comma before "name:", "name=" or "*" ends one
        text = re.sub(r", (?=\*|\w+[:=])", ",\n    ", text).replace("(", "(\n    ", 1)
    text = re.sub(r"(: |-> )(['\"])(.*?)\2", r"\1\3", text)  # annotations are strings
    return f"```python\n{re.sub(r'<[^<>]* at 0x[0-9a-f]+>', '...', text)}\n```"


def _prose(text: str | None) -> str:
    """Convert a docstring to Markdown. Indented paragraphs become code, and markup outside backticks is escaped."""
    paragraphs = []
    for paragraph in (text or "").split("\n\n"):
        if paragraph.startswith(("\b", "    ")):
            paragraphs.append(f"```text\n{inspect.cleandoc(chr(10) + paragraph.lstrip(chr(8)))}\n```")
        else:
            parts = re.split(r"(`[^`]*`)", paragraph)
            parts[::2] = [re.sub(r"([\\*_\[\]])", r"\\\1", part).replace("<", "&lt;") for part in parts[::2]]
            paragraphs.append("".join(parts))
    return "\n\n".join(paragraphs)


def _commands() -> Iterator[str]:
    yield "# All commands"
    yield "This page has the same text as `nokv help COMMAND`. [The overview](../docs/cli.md) explains what they share."
    for heading, names in SECTIONS.items():
        yield f"## {heading}"
        for name in names:
            for path in [(name,), *(path for path, _ in every_command((name,)))]:
                yield from _command(context_of(path))


def _command(context: click.Context) -> Iterator[str]:
    command = context.command
    text = "\n\n".join(inspect.cleandoc(part or "") for part in (command.help, command.epilog))
    description, *examples = re.split(r"\x08?\n*^Examples?:", text, flags=re.MULTILINE)
    yield f"### `{context.command_path}`"
    yield f"```text\n{' '.join([context.command_path, *command.collect_usage_pieces(context)])}\n```"
    yield _prose(description)
    options = filter(None, (p.get_help_record(context) for p in command.params if isinstance(p, click.Option)))
    for title, rows in (("Option", dict(options)), ("Subcommand", summaries(command))):
        if rows:
            cells = [f"| `{name}` | {_prose(text).replace('|', '&#124;')} |" for name, text in rows.items()]
            yield "\n".join([f"| {title} | Description |", "|---|---|", *cells])
    yield from (f"```sh\n{inspect.cleandoc(example)}\n```" for example in examples)

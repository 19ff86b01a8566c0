"""Collects the public names, parameters and flags, and compares two such lists.

`python -m tests.compat.surface` prints those that the manual documents, which a release keeps as its surface.json.
"""

import importlib
import inspect
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click

ROOT = Path(__file__).parents[2]
MODULES = (
    "nokv",
    "nokv.aio",
    "nokv.api",
    "nokv.backup",
    "nokv.backup.create",
    "nokv.cache",
    "nokv.client",
    "nokv.compat.diskcache",
    "nokv.compat.plyvel",
    "nokv.errors",
    "nokv.local.etcd",
    "nokv.local.faults",
)
Parameters = list[list[Any]]  # [name, kind, whether it may be left out]


def _parameters(function: Any) -> Parameters | None:
    try:
        found = inspect.signature(function).parameters.values()
    except TypeError, ValueError:
        return None  # compiled, without a signature
    return [[p.name, p.kind.name, p.default is not p.empty] for p in found]


def _object(value: Any) -> Any:
    if not inspect.isclass(value):
        return _parameters(value) if callable(value) else None
    public = [name for name in dir(value) if not name.startswith("_")]
    callables = {name for name in public if callable(getattr(value, name, None))}
    return {
        "new": _parameters(value),
        "members": {name: _parameters(getattr(value, name)) for name in sorted(callables)},
        "attributes": sorted(set(public) - callables),
    }


def _command(command: click.Command, context: click.Context) -> dict[str, Any]:
    options = [name for p in command.params if isinstance(p, click.Option) for name in (*p.opts, *p.secondary_opts)]
    row: dict[str, Any] = {
        "options": sorted(options),
        "arguments": [p.name for p in command.params if isinstance(p, click.Argument)],
    }
    if isinstance(command, click.Group):
        names = command.list_commands(context)
        found = {name: command.get_command(context, name) for name in names}
        row["commands"] = {name: _command(sub, context) for name, sub in found.items() if sub is not None}
    return row


def surface() -> dict[str, Any]:
    from nokv.cli.main import cli

    modules = {}
    for name in MODULES:
        module = importlib.import_module(name)
        names = getattr(module, "__all__", None) or [n for n in dir(module) if not n.startswith("_")]
        modules[name] = {n: _object(getattr(module, n)) for n in names}
    return {"modules": modules, "cli": _command(cli, click.Context(cli))}


def manual_words() -> set[str]:
    """Return the words in the code spans, code blocks and headings of the user's manual, with its generated pages."""
    from scripts.dev import reference

    files = [ROOT / "README.md", *ROOT.glob("docs/guide/*.md"), *ROOT.glob("docs/reference/*.md")]
    text = "\n".join([*(file.read_text() for file in files), *reference.pages().values()])
    return set(re.findall(r"[\w-]+", " ".join(re.findall(r"(?ms)^```.*?^```|`[^`]+`|^#[^\n]*", text))))


def documented(found: dict[str, Any], words: set[str]) -> dict[str, Any]:
    """Return the part of a surface whose names are among `words`."""

    def of_object(entry: Any) -> Any:
        if not isinstance(entry, dict):
            return entry
        members = {name: parameters for name, parameters in entry["members"].items() if name in words}
        return {**entry, "members": members, "attributes": [name for name in entry["attributes"] if name in words]}

    def of_command(entry: dict[str, Any]) -> dict[str, Any]:
        commands = {name: of_command(sub) for name, sub in entry.get("commands", {}).items() if name in words}
        return {**entry, "options": [name for name in entry["options"] if name in words], "commands": commands}

    modules = {
        module: {name: of_object(entry) for name, entry in names.items() if name in words}
        for module, names in found["modules"].items()
    }
    return {"modules": modules, "cli": of_command(found["cli"])}


def broken_calls(old: Parameters | None, new: Parameters | None) -> Iterator[str]:
    """Yield the reasons why a call that matched the signature `old` may not match `new`."""
    if old is None or new is None:
        return
    if [kind for _, kind, _ in old[1:]] == ["VAR_POSITIONAL", "VAR_KEYWORD"]:
        return  # a placeholder or a wrapper promises no parameters
    names = {name: (at, kind, optional) for at, (name, kind, optional) in enumerate(new)}
    kinds = {kind for _, kind, _ in new}
    for at, (name, kind, optional) in enumerate(old):
        if kind.startswith("VAR"):
            if kind not in kinds:
                yield f"{name} is gone"
        elif kind == "POSITIONAL_ONLY":
            if at >= len(new) and "VAR_POSITIONAL" not in kinds:
                yield f"argument {at + 1} is gone"
        elif name not in names:
            if "VAR_KEYWORD" not in kinds or kind != "KEYWORD_ONLY":
                yield f"{name} is gone"
        else:
            place, now, may_be_left_out = names[name]
            if optional and not may_be_left_out:
                yield f"{name} must be given"
            if now not in (kind, "POSITIONAL_OR_KEYWORD"):
                yield f"{name} is {now.lower()} now"
            if kind.startswith("POSITIONAL") and place != at:
                yield f"{name} has moved"
    known = {name for name, _, _ in old}
    for name, kind, optional in new:
        if not optional and not kind.startswith("VAR") and kind != "POSITIONAL_ONLY" and name not in known:
            yield f"{name} is new and must be given"


def _broken_object(was: Any, now: Any, where: str) -> Iterator[str]:
    if not isinstance(was, dict):
        yield from (f"{where}: {why}" for why in broken_calls(was, now))
        return
    yield from (f"{where}: {why}" for why in broken_calls(was["new"], now["new"]))
    there = now["members"].keys() | set(now["attributes"])
    for member, parameters in was["members"].items():
        if member not in there:
            yield f"{where}.{member} is gone"
        else:
            changes = broken_calls(parameters, now["members"].get(member))
            yield from (f"{where}.{member}: {why}" for why in changes)
    yield from (f"{where}.{name} is gone" for name in was["attributes"] if name not in there)


def _broken_command(was: dict[str, Any], now: dict[str, Any], where: str) -> Iterator[str]:
    yield from (f"{where} {option} is gone" for option in was["options"] if option not in now["options"])
    if len(now["arguments"]) < len(was["arguments"]):
        yield f"{where} takes fewer arguments"
    for name, sub in was.get("commands", {}).items():
        if name not in now.get("commands", {}):
            yield f"{where} {name} is gone"
        else:
            yield from _broken_command(sub, now["commands"][name], f"{where} {name}")


def broken(old: dict[str, Any], new: dict[str, Any]) -> list[str]:
    """Return one line for each part of the public surface `old` that `new` breaks."""
    lines = []
    for module, names in old["modules"].items():
        for name, was in names.items():
            if name not in new["modules"][module]:
                lines.append(f"{module}.{name} is gone")
            else:
                lines += _broken_object(was, new["modules"][module][name], f"{module}.{name}")
    return lines + list(_broken_command(old["cli"], new["cli"], "nokv"))


if __name__ == "__main__":
    print(json.dumps(documented(surface(), manual_words()), sort_keys=True, separators=(",", ":")))

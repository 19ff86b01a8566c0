"""Generate the reference pages of the manual from the docstrings of the public API and from the commands.

The API is read from the imported objects, because many methods are compiled and have no Python source to parse.
The examples are in `api_examples.txt`.
"""

import ast
import doctest
import functools
import inspect
import pkgutil
import re
from annotationlib import Format
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click

import nokv
from nokv.api import options
from nokv.cli.main import SECTIONS
from nokv.cli.tree import context_of, every_command, summaries

SIGNATURE_WIDTH = 80
API = {
    "embedded": (
        "Embedded database",
        [
            *(f"nokv:{name}" for name in ("open", "DB", "Family", "Snapshot", "Transaction", "WriteBatch", "Iterator")),
            "nokv:Typed",
            "nokv:Index",
            "nokv.api.index_views:IndexView",
            "nokv:Summary",
            "nokv.engine.watch:Watcher",
            *(f"nokv.api.changes:{name}" for name in ("Change", "TypedWatcher", "TypedChange")),
        ],
    ),
    "cluster": (
        "Cluster client",
        [
            "nokv:connect",
            "nokv.client:ClusterClient",
            *(f"nokv.client.blocking:Cluster{name}" for name in ("Family", "Snapshot", "Transaction", "Iterator")),
            "nokv.client.watch:ClusterWatcher",
        ],
    ),
    "asyncio": (
        "Asyncio",
        [
            "nokv.aio:open",
            *(f"nokv.aio:{name}" for name in nokv.aio.__all__ if name != "open"),
            "nokv.aio.watch:AsyncWatcher",
            "nokv:connect_async",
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

HIDDEN = {"payload", "keeps_ttl", "seen_ts"}
CONSTRUCTED = ("nokv.Cache", "nokv.local.etcd.EtcdThread")  # the other classes come from a function or a method
MODELS = ("Iterator", "Transaction", "Snapshot", "Typed", "Watcher", "ClusterClient")
"""Classes whose examples also stand for the classes that have their name in theirs. All fall back on `DB`."""
TTL_WARNING = "**A number as `ttl` is milliseconds**, unlike `--ttl` and a cache's `expire`. Prefer a `timedelta`."
COMMON = """## Common parameters

| Parameter | Meaning |
|---|---|
| `key`, `value` | bytes. A value may be any buffer, and [`Typed`](#nokvtyped) takes other types |
| `start`, `end`, `prefix` | the keys with start &lt;= key &lt; end, and with this prefix. None means no bound |
| `ttl` | a `timedelta`, or milliseconds, after which the key expires |
| `expect` | the version from [`get_versioned`](#dbget_versioned) that the key must have, or 0 for a missing key |
| `sync` | True waits for the disk, and None follows the database's `durability`. A cluster always waits |
| `family` | a family's handle, name or id. None is the plain family |
| `timeout_s` | on a cluster, the limit for this call instead of the client's |
| `read` | on a cluster, `"follower"` lets a follower answer |"""
RELATED = [
    group.split()
    for group in (
        "get get_many get_versioned ttl",
        "put put_many update setdefault",
        "delete delete_range clear pop popitem",
        "scan iterator count watch",
        "transaction run write_batch write write_if",
        "commit rollback outside",
        "snapshot at timestamp refresh",
        "family families drop_family",
        "sync flush compact",
        "checkpoint export_sst ingest_sst",
        "check verify",
        "typed declare",
        "add patch index drop_index",
        "summary columns",
        "seek seek_for_prev seek_first seek_last",
    )
]
"""Members of one class that link to each other."""
UNDOCUMENTED = {"DB.sequence": "The number of the newest write that this handle sees. Every write has a higher one."}
"""Compiled attributes, which cannot have a docstring."""
SETUP = """import asyncio
from datetime import timedelta
from pathlib import Path
import nokv, nokv.client

db = nokv.open("data")
db.put_many({b"user:1": b"Ada", b"user:2": b"Grace", b"user:3": b"Edsger"})"""
EXAMPLES = {
    name: text.strip()
    for names, text in re.findall(
        r"(?ms)^== (.*?)\n(.*?)(?=^== |\Z)", Path(__file__).with_name("api_examples.txt").read_text()
    )
    for name in names.split()
}


@dataclass(frozen=True)
class Entry:
    """A function or a class, as "nokv.open", or a member of a class, as "DB.put"."""

    page: str
    name: str
    value: Any
    owner: type | None = None

    @property
    def is_callable(self) -> bool:
        return self.name in CONSTRUCTED or (callable(self.value) and not inspect.isclass(self.value))

    @property
    def member(self) -> str:
        return self.name.rpartition(".")[2]

    def link(self, text: str | None = None) -> str:
        return f"[`{text or self.name}`]({self.page}.md#{self.name.replace('.', '').lower()})"


@functools.cache
def entries() -> list[Entry]:
    found = []
    for page, (_, paths) in API.items():
        for path in paths:
            value = pkgutil.resolve_name(path)
            found.append(Entry(page, path.replace(":", "."), value))
            if inspect.isclass(value) and not issubclass(value, BaseException):
                found += _members(page, value)
    return found


def _members(page: str, kind: type) -> Iterator[Entry]:
    for member in sorted(name for name in dir(kind) if name[0] != "_" and name not in HIDDEN):
        value = getattr(kind, member)
        is_ours = next(base for base in kind.__mro__ if member in vars(base)).__module__.startswith("nokv")
        if is_ours and (callable(value) or (inspect.isdatadescriptor(value) and inspect.getdoc(value))):
            yield Entry(page, f"{kind.__name__}.{member}", value, kind)


@functools.cache
def _by_name() -> dict[str, Entry]:
    """Return the entries by their names. Classes are also listed without their module."""
    return {e.member: e for e in entries() if inspect.isclass(e.value)} | {e.name: e for e in entries()}


def _counterparts(entry: Entry) -> list[Entry]:
    """Return the entry, and those that describe the same method of a more basic class."""
    if entry.owner is None or entry.page == "tools":
        return [entry]
    models = [model for model in MODELS if model in entry.owner.__name__] + ["DB", "AsyncDB"]
    return [entry, *filter(None, (_by_name().get(f"{model}.{entry.member}") for model in models))]


def example_for(entry: Entry) -> Entry | None:
    """Return the entry under which the example for this one stands."""
    return next((each for each in _counterparts(entry) if each.name in EXAMPLES), None)


def description(entry: Entry) -> str:
    texts = (UNDOCUMENTED.get(each.name) or inspect.getdoc(each.value) or "" for each in _counterparts(entry))
    return next((text for text in texts if text and not text.startswith("D.")), "")  # "D." begins those of `Mapping`


def example_names(*, cluster: bool) -> list[str]:
    """Return one name for each example that needs a cluster, or for each that needs none."""
    names = {text: name for name, text in reversed(EXAMPLES.items()) if ("address" in text) == cluster}
    return sorted(names.values())


def run_example(name: str, **more: object) -> None:
    """Run an example in the current folder. Raise AssertionError if it prints something else than it says."""
    names: dict[str, Any] = {"__name__": "example", **more}
    runner, printed = doctest.DocTestRunner(verbose=False), []
    source = "".join(f">>> {line}\n" for line in SETUP.splitlines() if line) + EXAMPLES[name]
    test = doctest.DocTestParser().get_doctest(source, names, name, None, 0)
    try:
        runner.run(test, out=printed.append, clear_globs=False)
    finally:
        test.globs["db"].close()
    assert not runner.failures, "".join(printed)


def pages() -> dict[str, str]:
    """Return the Markdown of each page, by file name."""
    found = {"commands.md": "\n\n".join(_commands()) + "\n"}
    for page, (title, _) in API.items():
        parts = [f"# {title}"]
        if page == "embedded":
            parts += ["The examples are tested, and begin in this state:", f"```python\n{SETUP}\n```", COMMON]
        elif page != "errors":
            parts.append("The examples begin in [this state](embedded.md), and `address` is that of a coordinator.")
            parts.append("[Common parameters](embedded.md#common-parameters) are described once.")
        parts += [part for entry in entries() if entry.page == page for part in _entry(entry)]
        found[f"{page}.md"] = "\n\n".join(parts) + "\n"
    return found


def _entry(entry: Entry) -> Iterator[str]:
    yield f"## `{entry.name}`" if entry.owner is None else f"### `{entry.name}{'()' * entry.is_callable}`"
    if inspect.isclass(entry.value) and issubclass(entry.value, BaseException):
        yield _linked("Subclass of " + ", ".join(f"`{base.__name__}`" for base in entry.value.__bases__) + ".", entry)
    signature = _signature(entry) if entry.is_callable else ""
    yield from (signature, _linked(_prose(description(entry)), entry))
    if re.search(r"\bttl[:=]", signature):
        yield TTL_WARNING
    if (example := example_for(entry)) is entry:
        yield f"```pycon\n{EXAMPLES[entry.name]}\n```"
    elif example is not None:
        yield f"See {example.link()} for an example."
    if entry.owner is not None and entry.page != "tools":
        names = (name for group in RELATED if entry.member in group for name in group if name != entry.member)
        related = filter(None, (_by_name().get(f"{entry.owner.__name__}.{name}") for name in names))
        if links := [each.link(each.member) for each in related]:
            yield f"See also {', '.join(links)}."
    if entry.owner is None and (members := [each for each in entries() if each.owner is entry.value]):
        rows = [f"| {each.link(each.member)} | {_prose(_first_sentence(description(each)))} |" for each in members]
        yield "\n".join(["| Member | Summary |", "|---|---|", *rows])


def _first_sentence(text: str) -> str:
    return re.split(r"(?<=\.) (?=[A-Z`])", " ".join(text.partition("\n\n")[0].split()))[0]


def _linked(text: str, entry: Entry) -> str:
    """Turn the names of errors, and other entries' names in backticks, into links."""
    owner = entry.owner or entry.value
    parameters = inspect.signature(entry.value).parameters if entry.is_callable and entry.value.__doc__ else {}

    def link(found: re.Match[str]) -> str:
        name = found[1] or found[2] or ""
        target = _by_name().get(name) or _by_name().get(f"{getattr(owner, '__name__', '')}.{name}")
        if target is None or target is entry or name in parameters or (found[2] and target.page != "errors"):
            return found[0]
        return target.link(name)

    return re.sub(r"(?s)```.*?```|`([\w.]+)`|`[^`]*`|\b([A-Z]\w+)\b", link, text)


@functools.cache
def _declared_classes() -> dict[str, ast.ClassDef]:
    """Return the classes in the stubs of the engine's compiled handles, and the options of typed views."""
    compiled = Path(nokv.__file__).parent / "_ext"
    paths = [*compiled.glob("db/*.pyi"), *compiled.glob("read/*.pyi"), compiled / "base/batch.pyi", options.__file__]
    nodes = (node for path in paths for node in ast.parse(Path(path).read_text("utf-8")).body)
    return {node.name: node for node in nodes if isinstance(node, ast.ClassDef)}


def _declarations(name: str) -> list[ast.stmt]:
    """Return the statements of a class of `_declared_classes`, followed by those of its bases."""
    if (node := _declared_classes().get(name)) is None:
        return []
    return [*node.body, *(found for base in node.bases for found in _declarations(ast.unparse(base)))]


def _with_stub_types(signature: inspect.Signature, entry: Entry) -> inspect.Signature:
    """Annotate a compiled method from its stub. Overloads become unions."""
    kinds = [kind for kind in getattr(entry.owner, "__mro__", ()) if entry.member in vars(kind)][:1]
    stubs = [
        node
        for kind in kinds
        if kind.__module__.startswith("nokv._ext.")
        for node in _declarations(kind.__name__)
        if isinstance(node, ast.FunctionDef) and node.name == entry.member
    ]

    def union(nodes: Iterable[ast.expr | None]) -> Any:
        texts = (re.sub(r"Literal\[(True|False)]", "bool", ast.unparse(node)) for node in nodes if node is not None)
        parts = dict.fromkeys(part for text in texts for part in re.split(r" \| (?![^\[]*])", text))
        return " | ".join(sorted(parts, key="None".__eq__)) or signature.empty

    if not stubs:
        return signature
    arguments = [node for stub in stubs for node in ast.walk(stub.args) if isinstance(node, ast.arg)]
    parameters = [
        parameter.replace(annotation=union(node.annotation for node in arguments if node.arg == name))
        for name, parameter in signature.parameters.items()
    ]
    return signature.replace(parameters=parameters, return_annotation=union(stub.returns for stub in stubs))


def _unpacked(parameter: inspect.Parameter) -> list[inspect.Parameter]:
    """Return the keyword parameters that `**options: Unpack[...]` stands for, or else the parameter itself."""
    found = re.fullmatch(r"Unpack\[(\w+)]", str(parameter.annotation))
    return [
        inspect.Parameter(
            ast.unparse(node.target), parameter.KEYWORD_ONLY, default=..., annotation=ast.unparse(node.annotation)
        )
        for node in _declarations(found[1] if found else "")
        if isinstance(node, ast.AnnAssign)
    ] or [parameter]


def _signature(entry: Entry) -> str:
    name = entry.member if entry.owner else entry.name
    try:
        signature = _with_stub_types(inspect.signature(entry.value, annotation_format=Format.STRING), entry)
    except ValueError:  # compiled without a signature
        return f"```python\n{name}(...)\n```"
    parameters = [
        each for p in signature.parameters.values() if p.name not in ("self", "_self") for each in _unpacked(p)
    ]
    text = f"{'async ' * inspect.iscoroutinefunction(entry.value)}{name}{signature.replace(parameters=parameters)}"
    if len(text) > SIGNATURE_WIDTH:  # one parameter per line; a comma before "name:", "name=" or "*" ends one
        text = re.sub(r", (?=\*|\w+[:=])", ",\n    ", text).replace("(", "(\n    ", 1)
    text = re.sub(r"(: |-> )(['\"])(.*?)\2", r"\1\3", text)  # annotations are strings
    return f"```python\n{re.sub(r'<[^=]*? at 0x[0-9a-f]+>|Ellipsis', '...', text)}\n```"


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
    yield (
        "This page has the same text as `nokv help COMMAND`. "
        "[The overview](../docs/reference/cli.md) explains what they share."
    )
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

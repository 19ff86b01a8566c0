"""Tab completion for commands, options and paths, and for the target's keys, fields, indexes, regions and processes.

`Offers` are candidates, each with its description. The kinds of tokens are those of `nokv.cli.words`. A *typed key* is
one such as `("ada", 450)` or `int(450)`.
"""

import os
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Any

import click
from prompt_toolkit.completion import CompleteEvent, Completer, Completion, PathCompleter
from prompt_toolkit.document import Document

from nokv.api.literal import format_literal, printable
from nokv.api.schema.model import State
from nokv.cli.selection import Selection, declared_families, families_of
from nokv.cli.tree import summaries
from nokv.cli.words import Token, file_word, readable, tokenize
from nokv.cluster.keyspace import in_area
from nokv.cluster.keytext import begins_typed, format_key, format_raw_key, unfinished_prefix
from nokv.errors import UsageError
from nokv_shell.commands import all_commands
from nokv_shell.grammar import Command, read, takes_bytes
from nokv_shell.lookup import Offers
from nokv_shell.session import SETTINGS, Session

OFFERS_MAX = 100
KEYS_MAX = 20
OF_THE_CLUSTER = frozenset({"region_id", "neighbour_id", "store_id", "peer_id", "name"})
"""The parameters whose candidates come from the status of the cluster. `name` is that of a process."""


class ShellCompleter(Completer):
    """Completes a line. `lookup(question, ask)` must not block: it returns no candidates until `ask` has finished."""

    def __init__(self, session: Session, lookup: Callable[[object, Callable[[], Offers]], Offers]) -> None:
        self._session = session
        self._lookup = lookup

    def get_completions(self, document: Document, complete_event: CompleteEvent) -> Iterable[Completion]:
        line = document.text_before_cursor
        tokens = tokenize(line)
        if not tokens and not complete_event.completion_requested:
            return []

        # Separate the word that is being typed from those before it, which say what it can be.
        typing = Token("bare", "", len(line))
        opened = next((token for token in tokens[1:] if token.kind == "bare" and begins_typed(token.text)), None)
        if opened is not None and line.count("(", opened.start) > line.count(")", opened.start):
            typing = Token("unfinished", line[opened.start :], opened.start)  # a typed key, which may contain spaces
            del tokens[tokens.index(opened) :]
        elif tokens and tokens[-1].start + len(tokens[-1].text) == len(line):  # No space follows the last word.
            typing = tokens.pop()

        try:
            # After `help` or `watch`, complete the command that follows.
            command = read(tokens[1:] if tokens and tokens[0].text.lower() == "help" else tokens)
            command = command.inner or command
            word, expected = typing.text, command.expected
            is_path = expected is not None and isinstance(expected.type, click.Path | click.File)

            # @NAME is a named connection where the parameter knows of one, and otherwise a file.
            if word.startswith("@") and expected is not None and not takes_bytes(expected):
                items = expected.shell_complete(click.Context(command.definition), word)
                if names := [Completion(item.value, -len(word)) for item in items if item.type == "plain"]:
                    return names
            if word.startswith("@") or (is_path and not word.startswith("-")):
                path = word if is_path else word.removeprefix("@")
                paths = PathCompleter(expanduser=True).get_completions(Document(path), complete_event)
                return (_as_file_word(path, found) for found in paths) if takes_bytes(expected) else paths

            is_redirection = typing.kind == "onward"
            offers = {} if is_redirection else self._offers(command, typing)
        except UsageError, ImportError:
            return []  # running the command will report the mistake
        return [Completion(text, -len(word), display_meta=meta) for text, meta in islice(offers.items(), OFFERS_MAX)]

    def _offers(self, command: Command, typing: Token) -> Offers:
        """Return the candidates for the word that is being typed, each with its description."""
        word, expected, target = typing.text, command.expected, self._session.target
        name = "" if expected is None else expected.name or ""
        family = command.option("--family") or self._session.family
        if command.path[:1] == ("index",):  # Its first argument is the family.
            family = next((token.word() for token, each in command.parts if each and each.name == "family"), None)
        found: Offers = {}
        if word.startswith("-"):
            for option in command.options.values():
                if not option.hidden:
                    long_name = next((name for name in option.opts if name.startswith("--")), option.opts[0])
                    found[long_name] = option.help or ""
        elif not command.path or (command.name == "watch" and command.waiting is None):
            found = all_commands()
        elif expected is None:  # Only a subcommand can follow.
            found = summaries(command.definition)
        elif isinstance(expected.type, click.Choice):
            found = dict.fromkeys(map(str, expected.type.choices), "")
        elif command.name == "\\set":
            setting, _ = command.parts[0]
            found = dict.fromkeys(SETTINGS.get(setting.text, ()), "")
        elif name == "family":
            only_declared = command.path[0] in ("describe", "index")
            found = self._lookup((target, name, only_declared), lambda: self._families(only_declared=only_declared))
        elif name in ("index_name", "fields", "changes"):
            found = self._lookup((target, family, name), lambda: self._declared(family, name))
        elif takes_bytes(expected) and name != "value" and "--index" not in command.given:
            return self._lookup((target, family, word), lambda: self._keys(family, typing))
        elif name in OF_THE_CLUSTER and (name != "name" or command.path[0] == "cluster"):
            found = self._lookup((target, name), lambda: self._members(name))
        start = word if command.path else word.lower()
        return {text: meta for text, meta in found.items() if text.startswith(start)}

    def _families(self, *, only_declared: bool) -> Offers:
        store = self._session.target.data()
        declared = declared_families(store)
        names = declared if only_declared else families_of(store)
        return {format_literal(name.encode()): "declared" * (name in declared) for name in names}

    def _declared(self, family: str | None, name: str) -> Offers:
        """Return the indexes or the fields of a declared family, whichever the parameter `name` takes."""
        types = Selection(self._session.target.data(), family).types
        if types is None:
            return {}
        if name == "index_name":
            definitions = (index.definition for index in types.declaration.indexes_in(State.BUILDING, State.READY))
            return {format_literal(each.name.encode()): printable(str(each)) for each in definitions}
        fields = {printable(path): printable(str(field.type)) for path, field in types.fields()}
        if name == "fields":
            return fields
        return {f"{path}=": kind for path, kind in fields.items() if path not in types.schema.key_fields}

    def _keys(self, family: str | None, typing: Token) -> Offers:
        """Return the first keys that begin with the word, each with the start of its value."""
        selection, word = Selection(self._session.target.data(), family), typing.text
        types = selection.types
        key_text = format_key if types is None else types.key_text
        value_text = types.value_text if types is not None and types.knows_values else readable

        def starting(prefix: bytes | None = None, start: bytes | None = None) -> Offers:
            pairs = selection.data.scan(start, prefix=prefix, limit=KEYS_MAX)
            return {key_text(key): value_text(value, 40)[:40] for key, value in pairs}

        if types is not None and types.has_encoded_keys:
            if types.schema.key.type.name == "uuid" and not begins_typed(word):
                found = starting(unfinished_prefix(f'UUID("{word}'))
            elif begins_typed(word):
                found = starting(unfinished_prefix(word))
            else:
                found = starting(start=types.key(word.encode(errors="replace"), is_bound=True))
            return {text: meta for text, meta in found.items() if text.startswith(word)}

        closed = typing
        if typing.kind == "open":  # The word lacks its closing quote.
            quote = "'" if word[0] == "'" else '"'
            closed, *_ = tokenize(word + quote)
        found = starting(closed.key())
        if not found and begins_typed(word):
            return {text: meta for text, meta in starting(unfinished_prefix(word)).items() if text.startswith(word)}
        return found

    def _members(self, name: str) -> Offers:
        """Return the cluster's processes, stores, peers or regions, whichever the parameter `name` takes."""
        view = self._session.target.view()
        if view is None:
            return {}
        if name == "name":
            return {process["name"]: process["state"] for process in view.get("processes", ())}
        if name == "store_id":
            return {str(store["id"]): f"{store['address']} {store['state']}" for store in view["stores"]}
        if name == "peer_id":
            peers = [(region, peer) for region in view["regions"] for peer in region["peers"]]
            return {str(peer["peer_id"]): f"region {region['id']}, store {peer['store_id']}" for region, peer in peers}

        # What is left is a region. Its bounds are shown with the names of the families that they belong to.
        regions = view["regions"]
        has_families = view["healthy"] and any(in_area(region["start_key"]) for region in regions)
        client: Any = self._session.target.data()
        families = client._stored_families() if has_families else {}
        names = {number: family for family, number in families.items()}

        def bound(key: bytes) -> str:
            return format_raw_key(key, names, limit=30) if key else "-"

        return {str(region["id"]): f"[{bound(region['start_key'])}, {bound(region['end_key'])})" for region in regions}


def _as_file_word(typed: str, completion: Completion) -> Completion:
    """Make the completion of `@typed` quote the name of a file. A folder stays bare, so that the user can go on."""
    path = typed + completion.text
    if os.path.isdir(os.path.expanduser(path)):
        return completion
    return Completion(file_word(path), -len(f"@{typed}"), display=completion.display)

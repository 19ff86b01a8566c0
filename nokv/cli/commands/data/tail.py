"""`nokv tail`: print the changes of keys as they happen."""

import itertools
import sys
import time
from collections.abc import Callable, Generator
from contextlib import closing
from functools import partial

import click

from nokv.api import Change, Watcher
from nokv.cli.notation import key_fields, key_formatter, notation_options, value_fields, value_text
from nokv.cli.output import json_text, note, output_option
from nokv.cli.selection import select
from nokv.cli.target import Target, target_options, timeout_option
from nokv.cli.theme import paint
from nokv.cli.words import readable
from nokv.errors import FellBehind

VALUE_BYTES_MAX = 200
"""A terminal shows this much of each value."""


@click.command()
@click.argument("prefix", metavar="[PREFIX]", default="")
@target_options
@click.option("--limit", type=click.IntRange(0), default=0, help="Exit after this many changes.")
@notation_options
@timeout_option
@output_option
def tail(prefix: str, target: Target, limit: int, timeout_s: float, output: str) -> None:
    """Print each put and delete of the keys that start with PREFIX, from now until Ctrl-C.

    Expiry is not a change. Both JSON formats print one line for each change. On a directory, this takes no lock and
    works beside the program that writes.
    """
    with select(target, write=False, timeout_s=timeout_s) as selection:
        wanted = selection.prefix(prefix)

        # 1. Choose how to watch. A directory is followed read-only. A cluster is told that this watcher never
        #    resumes, so that it does not keep changes for it after the command has ended.
        watch = partial(selection.data.watch, prefix=wanted)
        if target.workdir is not None:
            from nokv.engine.watch import watch_read_only

            watch = partial(watch_read_only, selection.store, selection.family, wanted)
        else:
            from nokv.client.watch import never_resume

            never_resume(selection.store)

        # 2. If no key has the prefix yet, the user may have spelled it differently than it is stored.
        is_empty = not list(selection.data.scan(prefix=wanted, limit=1, values=False))
        if is_empty and (hint := selection.hint(wanted, "tail")):
            note(f"hint: {hint}")

        # 3. Print the changes.
        title = (_shown(wanted) if wanted else "all keys") + (f" in {selection.family}" if selection.family else "")
        with closing(_changes(watch, title)) as changes:
            for change in itertools.islice(changes, limit or None):
                click.echo(_line(change) if output == "table" else _document(change))


def _changes(watch: Callable[[], Watcher], title: str) -> Generator[Change]:
    """Yield the changes. After a gap, a terminal gets a warning and the newer changes, and a program gets the error."""
    while True:
        try:
            with watch() as watcher:
                note(f"following {title}; Ctrl-C ends it")
                yield from watcher
                return
        except FellBehind as error:
            if not sys.stdout.isatty():
                raise
            note(f"warning  some changes were missed: {error}")


def _shown(key: bytes) -> str:
    return key_formatter(in_pipes=True)(key)


def _line(change: Change) -> str:
    """Format a put, a delete or a range delete for people, with the time at which it is printed."""
    if change.value is not None:
        limit = VALUE_BYTES_MAX if sys.stdout.isatty() else 0
        text = f"{paint('put', 'good')} {_shown(change.key)} {value_text(change.value, limit, in_pipes=readable)}"
    elif change.kind == "delete":
        text = f"{paint('del', 'bad')} {_shown(change.key)}"
    else:
        end = "the end" if change.end is None else f"before {_shown(change.end)}"
        text = f"{paint('range deleted', 'bad')} from {_shown(change.key)} to {end}"
    return f"{paint(time.strftime('%H:%M:%S'), 'faint')}  {text}"


def _document(change: Change) -> str:
    """Format a change as one line of JSON."""
    fields = {"change": change.kind, **key_fields()(change.key), **value_fields()(change.value), "end": change.end}
    return json_text("change", {**fields, "sequence": change.sequence})

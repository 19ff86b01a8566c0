"""`nokv get | exists | put | del | ttl | expire | scan | keys | count | compact`, on a directory or on a cluster.

Each command opens a `Selection` (`nokv.cli.selection`), which turns its arguments into keys and gives it the data. The
shell runs these same functions on its open database or transaction, and is then their host (`nokv.cli.host`).

The commands serve both people and scripts. On a terminal they format values, count what they delete, and guess why a
key was not found. In a pipe, `get` prints the stored bytes and `del` prints nothing. A listing is then complete:
it has no default limit, and its values are not shortened.
"""

import fnmatch
import re
import sys
import time
from collections.abc import Iterable, Iterator
from datetime import datetime
from itertools import islice
from typing import Any, NamedTuple

import click

from nokv.api.arguments import successor
from nokv.api.durations import parse_duration_ms
from nokv.api.hidden import RECORDS_FAMILY, own_prefix
from nokv.api.literal import format_literal
from nokv.cli.confirm import ask_yes, at_terminal, dry_run_option
from nokv.cli.host import Data, at_prompt, current_host
from nokv.cli.notation import (
    any_shape_option,
    current_types,
    key_fields,
    key_formatter,
    key_text,
    key_word,
    notation_options,
    typed_choice,
    value_fields,
    value_for_program,
    value_text,
    value_word,
)
from nokv.cli.options import combined
from nokv.cli.output import (
    counted,
    emit,
    emit_rows,
    limit_option,
    note,
    note_more,
    output_option,
    size_text,
    terminal_limit,
)
from nokv.cli.selection import COUNTED_MAX, Selection, common_prefix, is_pattern, select
from nokv.cli.target import Target, target_options, timeout_option
from nokv.cli.words import readable
from nokv.cluster.keytext import is_text, owner_of
from nokv.errors import Corruption, NotFound, UsageError

PRINTED_ROWS, PRINTED_BYTES = 1000, 64 << 10
"""A listing is written to a pipe or a file in pages, each of which ends at one of these limits."""


def _no_pasted_option(ctx: click.Context, _param: click.Parameter, words: tuple[str, ...]) -> tuple[str, ...]:
    """Refuse an option whose dashes have become typographic, instead of reading it as one more key."""
    options = {name for parameter in ctx.command.params for name in parameter.opts}
    if len(words) == 1:  # The only word must be the key.
        return words
    for word in words:
        if word.startswith(("–", "—")) and "--" + word.lstrip("–—-").partition("=")[0] in options:
            raise click.UsageError(f"{word} is not an option", ctx)
    return words


def _note_hint(selection: Selection, key: bytes, command: str = "keys") -> None:
    """Print the likely reason why `command` has found nothing, if there is one."""
    if hint := selection.hint(key, command):
        note(f"hint: {hint}")


def _read(target: Target, text: str, timeout_s: float) -> tuple[bytes, bytes]:
    """Return the key that `text` names, and its value. Raise NotFound."""
    word = key_word(text, target.family)
    with select(target, write=False, timeout_s=timeout_s) as selection:
        key = selection.meaning(word)
        value = selection.data.get(key)
        if value is not None:
            return key, value
        is_script = current_host() is None and not sys.stderr.isatty()
        if is_script and target.coordinators and target.family is None:
            # A hint reads other regions, which may be unavailable. A script should not wait for them.
            raise NotFound(f"no key {key_text(key, limit=80)}")
        raise selection.missing(key)


@click.command()
@click.argument("key", nargs=-1, required=True, callback=_no_pasted_option)
@target_options
@click.option("--raw", is_flag=True, help="Write the exact bytes of the value, without a trailing newline.")
@notation_options
@timeout_option
@output_option
def get(key: tuple[str, ...], target: Target, raw: bool, timeout_s: float, output: str) -> None:
    """Print the value of KEY. The exit code is 3 if the key does not exist.

    KEY is text, or a typed key such as ("ada", 450). For bytes, give --decode. In a declared family, keys and values
    have its types. Several keys are read from one snapshot, and each is printed with its value.
    """
    if len(key) > 1:
        if raw:
            raise UsageError("--raw takes one key", hint="use --json for the exact bytes of several values")
        _get_several(key, target, timeout_s, output)
        return
    wanted, value = _read(target, key[0], timeout_s)
    if output != "table" or (current_host() is not None and not raw):
        emit("value", key_fields()(wanted) | value_fields()(value), output, str)  # JSON, or the shell prints it.
    elif sys.stdout.isatty() and not raw:
        shown = value_for_program(value)
        click.echo(shown.decode() if is_text(shown) else value_text(value))
    else:
        sys.stdout.buffer.write(value if raw else value_for_program(value) + b"\n")
        sys.stdout.buffer.flush()


def _get_several(texts: tuple[str, ...], target: Target, timeout_s: float, output: str) -> None:
    def human(row: dict[str, Any]) -> str:
        value = "(not there)" if row["value"] is None else value_text(row["value"], in_pipes=readable)
        return f"{key_text(row['key'])}  {value}"

    with select(target, write=False, timeout_s=timeout_s) as selection:
        wanted = list(map(selection.key, texts))
        values = selection.data.get_many(wanted)
        rows = [key_fields()(key) | value_fields()(value) for key, value in zip(wanted, values, strict=True)]
        emit_rows("values", rows, output, human)
        if None in values:
            raise selection.missing(wanted[values.index(None)])


@click.command()
@click.argument("key", nargs=-1, required=True, callback=_no_pasted_option)
@target_options
@notation_options
@timeout_option
@output_option
def exists(key: tuple[str, ...], target: Target, timeout_s: float, output: str) -> int:
    """Print "yes" or "no" for each KEY. Outside the shell, the exit code is 3 if a key does not exist."""
    with select(target, write=False, timeout_s=timeout_s) as selection:
        wanted = list(map(selection.key, key))
        found = [value is not None for value in selection.data.get_many(wanted)]
        rows = [{**key_fields()(name), "exists": is_found} for name, is_found in zip(wanted, found, strict=True)]
        emit_rows("exists", rows, output, lambda row: "yes" if row["exists"] else "no")
        if not any(found) and output == "table":
            _note_hint(selection, wanted[0])
    # The shell takes any other exit code for a failure, which would end a script.
    return 0 if all(found) or current_host() is not None else NotFound.exit_code


@click.command()
@click.argument("key")
@click.argument("value")
@target_options
@click.option(
    "--ttl",
    "lifetime",
    metavar="DURATION",
    help="Expire the key after this time: 500ms, 90s, 1h30m, 7d. A number without a unit means seconds.",
)
@click.option("--keep-ttl", is_flag=True, help="Keep the expiry of the previous value.")
@any_shape_option
@dry_run_option
@notation_options
@timeout_option
def put(
    key: str,
    value: str,
    target: Target,
    lifetime: str | None,
    keep_ttl: bool,
    any_shape: bool,
    dry_run: bool,
    timeout_s: float,
) -> None:
    """Store VALUE under KEY. The write is durable when the command returns.

    Both are text. For bytes, give --decode, and write hex:00ff or b"\\x00\\xff". Text that looks like such a form needs
    --text. A VALUE of - is read from standard input, so `- < FILE` stores a file. Without --ttl or --keep-ttl the key
    never expires. At the shell's prompt, the command asks first if several rows around it have a shape that this one
    lacks, such as int(450) or JSON. A declared family refuses a record that does not fit.
    """
    if keep_ttl and lifetime is not None:
        raise UsageError("--ttl and --keep-ttl exclude each other")
    ttl_ms = None if lifetime is None else parse_duration_ms(lifetime, "--ttl")
    word = value_word(value)
    with select(target, write=not dry_run, timeout_s=timeout_s) as selection:
        wanted, content = selection.row(key, word)
        if not any_shape and selection.check_shape(wanted, content) and not dry_run:
            ask_yes("Store it anyway?")
        if dry_run:
            old = selection.data.get(wanted)
            click.echo("would add a new key" if old is None else f"would replace {value_text(old, 80)}")
        elif keep_ttl:
            selection.run(lambda data: data.put(wanted, content, ttl_ms=_remaining_ms(data, wanted)))
        else:
            selection.data.put(wanted, content, ttl_ms=ttl_ms)


def _remaining_ms(data: Data, key: bytes) -> int | None:
    """Return the time until a key expires, or None if it never does or does not exist."""
    return None if data.get(key) is None else data.ttl(key)


@click.command("del")
@click.argument("key", metavar="[KEY]...", nargs=-1)
@target_options
@click.option("--prefix", help="Delete every key that starts with this prefix, instead of the named keys.")
@click.option("--start", metavar="KEY", help="Delete every key from this one on, instead of the named keys.")
@click.option("--end", metavar="KEY", help="Delete every key before this one, instead of the named keys.")
@dry_run_option
@notation_options
@timeout_option
@output_option
def delete(
    key: tuple[str, ...], target: Target, dry_run: bool, timeout_s: float, output: str, **where: str | None
) -> None:
    """Delete one or more keys, all keys with a prefix, or a range. The deletion is durable when the command returns.

    Several keys are deleted in one transaction. Deleting a key that does not exist is not an error. On a terminal and
    in JSON, the answer says how many keys were there. * is not a wildcard. --prefix, --start and --end select the same
    keys as in `scan`, and ask first at the shell's prompt.
    """
    has_bounds = any(text is not None for text in where.values())
    if (key and has_bounds) or not (key or has_bounds):
        hint = "del KEY..., del --prefix PREFIX, or del --start KEY --end KEY"
        raise UsageError("del takes either keys, a prefix or a range", hint=hint)
    reports = output != "table" or sys.stdout.isatty()
    with select(target, write=not dry_run, timeout_s=timeout_s) as selection:
        db = selection.data
        wanted = list(map(selection.written_key, key))
        bounds = selection.deleted_bounds(**where)
        if dry_run and output == "table":
            click.echo(f"would delete {counted(db.count(**bounds), 'key')}" if bounds else _dry_run_text(db, wanted))
            return
        if bounds and not dry_run and _is_at_shell_prompt():
            _confirm_deletion(selection, bounds)

        # A deletion reads nothing. The keys are looked up first only for the report, or for a hint about a *.
        patterns = list(filter(is_pattern, wanted or [bounds.get("prefix", b"")]))
        found = _look_up(db, wanted, bounds) if reports or patterns else _Found(total=None, missing=[])
        if not dry_run:
            if bounds:
                db.delete_range(**bounds)
            else:
                selection.delete(wanted)

        if reports:
            payload = {"deleted": found.total, "more": found.has_more, "missing": found.missing, "dry_run": dry_run}
            emit("del", payload, output, _deleted_text)

        # Explain a pattern that has matched nothing, or else a command that has deleted nothing at all.
        unmatched = [pattern for pattern in patterns if pattern in found.missing]
        if not unmatched and found.total == 0:
            unmatched = found.missing
        if unmatched and output == "table":
            _note_hint(selection, unmatched[0], "del --prefix")


def _is_at_shell_prompt() -> bool:
    return current_host() is not None and at_prompt() and at_terminal()


def _confirm_deletion(selection: Selection, bounds: dict[str, bytes]) -> None:
    """Show the first keys of a range, and ask whether to delete it. An empty range needs no question."""
    try:
        preview = selection.preview(**bounds)
    except Corruption:
        preview = "keys that cannot be read"
    if preview:
        note(f"This {'prefix' if 'prefix' in bounds else 'range'} has {preview}")
        ask_yes("Delete them?")


class _Found(NamedTuple):
    """The keys that a deletion will remove."""

    total: int | None  # None if they were not read, or could not be
    missing: list[bytes]  # the given keys that do not exist, or the prefix if no key has it
    has_more: bool = False  # True if a range has more than COUNTED_MAX keys, at which `total` stops


def _look_up(db: Any, wanted: list[bytes], bounds: dict[str, bytes]) -> _Found:
    """Count the keys within `bounds`, or without bounds those of `wanted` that exist."""
    try:
        if bounds:
            total = sum(1 for _ in db.scan(**bounds, limit=COUNTED_MAX + 1, values=False))
            missing = [bounds["prefix"]] if "prefix" in bounds and not total else []
            return _Found(min(total, COUNTED_MAX), missing, has_more=total > COUNTED_MAX)
        values = dict(zip(wanted, db.get_many(wanted), strict=True))
    except Corruption:  # Damaged keys can still be deleted. Their number is unknown.
        return _Found(total=None, missing=[])
    missing = [key for key, value in values.items() if value is None]
    return _Found(len(values) - len(missing), missing)


def _deleted_text(payload: dict[str, Any]) -> str:
    if payload["deleted"] is None:
        return "deleted keys that could not be read"
    text = f"deleted {'more than ' if payload['more'] else ''}{counted(payload['deleted'], 'key')}"
    missing = ", ".join(key_text(key, limit=80) for key in payload["missing"])
    return f"{text}; not found: {missing}" if missing else text


def _dry_run_text(db: Data, wanted: list[bytes]) -> str:
    lines = []
    for key in wanted:
        label = f"{key_text(key, limit=80)}: " if len(wanted) > 1 else ""
        old = db.get(key)
        effect = "do nothing: the key is not there" if old is None else f"delete {value_text(old, 80)}"
        lines.append(f"{label}would {effect}")
    return "\n".join(lines)


@click.command()
@click.argument("key")
@target_options
@notation_options
@timeout_option
@output_option
def ttl(key: str, target: Target, timeout_s: float, output: str) -> None:
    """Print the time until KEY expires, or "no expiry". The exit code is 3 if the key does not exist."""
    with select(target, write=False, timeout_s=timeout_s) as selection:
        wanted = selection.key(key)
        try:
            left_ms = selection.data.ttl(wanted)
        except NotFound as error:
            error.hint = error.hint or selection.hint(wanted)
            raise
    _print_ttl(wanted, left_ms, output)


@click.command()
@click.argument("key")
@click.argument("duration")
@target_options
@notation_options
@timeout_option
@output_option
def expire(key: str, duration: str, target: Target, timeout_s: float, output: str) -> None:
    """Make KEY expire after DURATION, and keep its value. The exit code is 3 if the key does not exist.

    DURATION is a time such as 500ms, 90s, 1h30m or 7d, a number of seconds, or "never". The value is written again in a
    transaction, so watchers see a put.
    """
    ttl_ms = None if duration.lower() == "never" else parse_duration_ms(duration, "DURATION")
    with select(target, write=True, timeout_s=timeout_s) as selection:
        wanted = selection.written_key(key)

        def change(data: Data) -> bool:
            value = data.get(wanted)
            if value is not None:
                data.put(wanted, value, ttl_ms=ttl_ms)
            return value is not None

        if not selection.run(change):
            raise selection.missing(wanted)
    _print_ttl(wanted, ttl_ms, output)


def _print_ttl(key: bytes, left_ms: int | None, output: str) -> None:
    expires_at_ms = None if left_ms is None else time.time_ns() // 1_000_000 + left_ms
    emit("ttl", {**key_fields()(key), "ttl_ms": left_ms, "expires_at_ms": expires_at_ms}, output, _ttl_text)


def _ttl_text(payload: dict[str, Any]) -> str:
    if payload["ttl_ms"] is None:
        if current_types() is None and (owner := owner_of(payload["key"])) is not None:
            name, tool = owner
            return f"unknown, because {name} keeps the expiry in its own format: use {tool}"
        return "no expiry"
    left = f"{payload['ttl_ms'] / 1000:.1f}s"
    try:
        return f"{left}  (expires {datetime.fromtimestamp(payload['expires_at_ms'] / 1000):%Y-%m-%d %H:%M:%S})"
    except ValueError, OverflowError:  # after the year 9999
        return left


range_options = combined(
    click.argument("key", metavar="[PREFIX]", required=False),
    click.option("--prefix", help="Include only keys that start with this prefix. Same as the PREFIX argument."),
    click.option("--start", metavar="KEY", help="Start at this key."),
    click.option("--end", metavar="KEY", help="Stop before this key."),
)
"""Adds the argument and the options that select a range. `_where` names them for a `Selection`."""


index_option = click.option(
    "--index",
    "index_name",
    metavar="NAME",
    help='Use this index of a declared family. A prefix or a bound is then its first fields, such as ("web", "open").',
)


def _where(key: str | None, prefix: str | None, start: str | None, end: str | None) -> dict[str, Any]:
    return {"prefix": prefix if key is None else key, "start": start, "end": end}


@click.command()
@target_options
@range_options
@index_option
@click.option("--reverse", is_flag=True, help="List in descending order.")
@limit_option("keys", 100)
@click.option("--keys-only", "--keys", is_flag=True, help="Print the keys without their values.")
@notation_options
@timeout_option
@output_option
def scan(
    target: Target,
    index_name: str | None,
    reverse: bool,
    limit: int,
    keys_only: bool,
    timeout_s: float,
    output: str,
    **where: str | None,
) -> None:
    """List keys and values in key order, or in that of an index: all, those that start with PREFIX, or a range."""
    order: dict[str, Any] = {"reverse": reverse, "limit": limit + 1 if limit else None}
    with select(target, write=False, timeout_s=timeout_s) as selection:
        if index_name is not None:
            rows = selection.scan_index(index_name, "keys" if keys_only else "pairs", **order, **_where(**where))
            _print_entries(((key, b"") for key in rows) if keys_only else rows, limit, output, keys_only=keys_only)
            return
        bounds = selection.bounds(**_where(**where))
        found = _print_entries(selection.data.scan(**bounds, **order), limit, output, keys_only=keys_only)
        if not found and output == "table":
            _note_hint(selection, bounds.get("prefix", b""), "scan")


@click.command()
@click.argument("pattern", default="*", metavar="[PATTERN]")
@target_options
@limit_option("keys", 100)
@notation_options
@timeout_option
@output_option
def keys(pattern: str, target: Target, limit: int, timeout_s: float, output: str) -> None:
    """List the keys that match PATTERN, in key order. Without PATTERN, list all keys.

    * matches any bytes, ? one byte, [abc] one of these bytes and [!abc] any other. The command reads every key that
    starts with the text before the first wildcard. A typed key matches the keys that begin with it. In a declared
    family whose keys are not text, a pattern is compared with each key as it is printed.
    """
    with select(target, write=False, timeout_s=timeout_s) as selection:
        word = key_word(pattern, selection.family, "pattern")
        types = selection.types if selection.types is not None and selection.types.has_encoded_keys else None
        if types is not None and word.typed is None and re.search(rb"[*?\[]", word.plain):
            wanted, text = b"", word.plain.decode(errors="replace").replace("[^", "[!")
            pairs = (pair for pair in selection.data.scan() if fnmatch.fnmatchcase(types.key_text(pair[0]), text))
        elif (wanted := selection.meaning(word, is_bound=True)) == word.typed or types is not None:
            pairs = selection.data.scan(prefix=wanted)
        else:
            glob = wanted.replace(b"[^", b"[!")  # Redis negates a set with ^
            prefix = re.split(rb"[*?\[]", glob)[0]  # the bytes before the first wildcard
            if glob == prefix + b"*":  # This means the same as `scan PREFIX`, so it gets the same check.
                prefix = common_prefix([selection], word._replace(plain=prefix, typed=None))
            candidates = selection.data.scan(prefix=prefix or None)
            pairs = ((key, value) for key, value in candidates if fnmatch.fnmatchcase(key, glob))
        found = _print_entries(pairs, limit, output, keys_only=True)
        if not found and output == "table":
            _note_hint(selection, wanted.partition(b"*")[0])


def _print_entries(pairs: Iterable[tuple[bytes, bytes]], limit: int, output: str, *, keys_only: bool) -> bool:
    """Print up to `limit` pairs (all of them if it is 0), and whether more follow. Return False if there are none."""
    is_typed = typed_choice() or current_types() is not None
    if output == "table" and current_host() is None and not sys.stdout.isatty() and not is_typed:
        return _print_literals(iter(pairs), limit, keys_only=keys_only)
    tail = {"more": False}  # `emit_rows` reads this after the last row.
    fields, of_value = key_fields(), value_fields()
    formatted = key_formatter()
    value_bytes_max = terminal_limit(100)
    found = False

    def rows() -> Iterator[dict[str, Any]]:
        nonlocal found
        for number, (key, value) in enumerate(pairs):
            found = True
            if limit and number == limit:
                tail["more"] = True
                return
            yield fields(key) if keys_only else fields(key) | of_value(value)

    def human(row: dict[str, Any]) -> str:
        shown = formatted(row["key"])
        return shown if keys_only else f"{shown}  {value_text(row['value'], value_bytes_max)}"

    printed = emit_rows("entries", rows(), output, human, tail)
    # If the shell has printed the rows as a table on a terminal, its last line says already that more follow.
    shell_has_told = not printed and output == "table" and sys.stdout.isatty()
    if tail["more"] and not shell_has_told:
        note_more(limit)
    return found


def _print_literals(pairs: Iterator[tuple[bytes, bytes]], limit: int, *, keys_only: bool) -> bool:
    """Do the work of `_print_entries` for a pipe or a file, which may take millions of rows, a page at a time."""
    from nokv._ext.text.pages import paged
    from nokv._ext.text.printing import literal_lines

    found = False
    for page in paged(islice(pairs, min(limit, sys.maxsize)) if limit else pairs, PRINTED_ROWS, PRINTED_BYTES):
        sys.stdout.write(literal_lines(page, format_literal, keys_only=keys_only))
        found = True
    if limit and next(pairs, None) is not None:
        note_more(limit)
    return found


@click.command()
@target_options
@range_options
@index_option
@notation_options
@timeout_option
@output_option
def count(target: Target, index_name: str | None, timeout_s: float, output: str, **where: str | None) -> None:
    """Count keys, or the entries of an index: all of them, those that start with PREFIX, or a range."""
    from nokv.api.derived import count_rows
    from nokv.cli.usage import count_with_progress

    with select(target, write=False, timeout_s=timeout_s) as selection:
        if index_name is not None:
            total = count_rows(selection.scan_index(index_name, "entries", **_where(**where)))
            emit("count", {"count": total}, output, lambda _: f"{total:,}")
            return
        bounds = selection.bounds(**_where(**where))
        total = count_with_progress(target, selection, bounds, timeout_s)
        emit("count", {"count": total}, output, lambda _: f"{total:,}")
        if not total and output == "table":
            _note_hint(selection, bounds.get("prefix", b""), "count")


@click.command()
@target_options
@click.option("--start", metavar="KEY", help="Compact only from this key on.")
@click.option("--end", metavar="KEY", help="Compact only the keys before this one.")
@click.option(
    "--timeout", "timeout_s", type=float, default=3600.0, show_default=True, help="Seconds to wait for a cluster."
)
@notation_options
@output_option
def compact(target: Target, start: str | None, end: str | None, timeout_s: float, output: str) -> None:
    """Rewrite the tables without deleted, overwritten and expired values, to free disk space.

    Compaction also runs in the background, so this is only needed to get the space back now, after a large deletion.
    """
    from nokv.cli.compaction import compact_with_progress

    with select(target, write=True, timeout_s=timeout_s) as selection:
        db = selection.data
        bounds = selection.bounds(start=start, end=end)
        measured = target.workdir is not None and target.family is None
        before = None
        if measured:
            db.flush()  # The compaction flushes too, which would otherwise look like growth.
            before = db.table_bytes()
        compact_with_progress(target, selection, bounds)
        if selection.types is not None and not bounds:
            entries = own_prefix(selection.types.family)
            selection.store.family(RECORDS_FAMILY).compact(entries, successor(entries))
        after = db.table_bytes() if measured else None
    text = "compacted" if before is None or after is None else f"compacted {size_text(before)} to {size_text(after)}"
    emit("compact", {"bytes_before": before, "bytes_after": after}, output, lambda _: text)

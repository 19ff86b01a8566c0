"""The shell's `help`: the list of commands, and the help of one without the options that the shell fills in."""

import re

import click

from nokv.cli.layout import columns
from nokv.cli.tree import context_of, summaries
from nokv.cli.words import tokenize
from nokv_shell.commands import OWN, all_commands
from nokv_shell.grammar import read
from nokv_shell.target import target_options

TOPICS = {
    "data": "get exists put edit patch del ttl expire scan keys count sql tail",
    "families": "families use family describe index",
    "transaction": "begin commit rollback txn",
    "move data": "import export copy backup digest migrate",
    "diagnose": "status \\top watch hot slow blockers elections explain stats doctor",
    "storage": "du compact check repair",
    "cluster": "regions region stores store lease execution root cluster release",
    "session": "\\writemode \\why \\set \\connect help exit",
}
SCAN_LIMIT = "Maximum number of keys; 0 means all.  [default: 20 on a terminal without a pager, otherwise all]"
"""Replaces the help of --limit, which has another default in the shell."""
VALUES = """user:1           text
'two words'      text, taken literally
"line\\n"         text with escapes
{"json": 1}      JSON, stored exactly as typed
b"\\x00\\xff"      bytes; also hex:00ff, b64:AP8=
@"photo.jpg"     the contents of the file

("ada", 450)     a typed key; ("ada",) is a prefix of it
UUID("6f1c...")  also int(450), date("2026-03-01"), datetime("...")
7, 2026-03-01    a key of a declared family, which knows its type
title="a b"      a field of patch; also labels=["a", "b"], assignee=None

scan | wc -l     output goes to a program
scan > all.txt   or to a file"""


def help_text(words: tuple[str, ...]) -> str:
    """Return the text for `help WORDS`: a topic, a command, or without words the overview."""
    formatter = click.HelpFormatter(width=min(columns(), 100) - 1)
    if words == ("values",):
        return VALUES
    if words == ("all",):
        formatter.write_dl(list(all_commands().items()))
    elif words:
        with_backslash = "\\" + words[0]  # `help why` means `help \why`.
        _write_command_help((with_backslash,) if with_backslash in OWN else words, formatter)
    else:
        named = {"top", *" ".join(TOPICS.values()).split()}
        topics = {**TOPICS, "more": " ".join(name for name in all_commands() if name not in named)}
        rows = "\n".join(f"{topic:<11}  {names}" for topic, names in topics.items())
        return (
            f"{rows}\n\nhelp COMMAND  options and examples\nhelp all      one line for each command\n"
            "help values   quotes, JSON, bytes, files and pipes"
        )
    return formatter.getvalue().rstrip()


def _write_command_help(words: tuple[str, ...], formatter: click.HelpFormatter) -> None:
    """Write the usage, the options and the examples of a command, as they are typed in the shell."""
    command = read(tokenize(" ".join(words)))
    definition = command.definition
    context = click.Context(definition) if command.name in OWN else context_of(command.path)

    # The usage, the description, and the options except for those that the shell fills in.
    options = target_options(command)
    filled = {"--db", "--tls-dir"} if options & {"--dir", "--coordinator"} else {"--db"}
    formatter.write_usage(command.name, " ".join(definition.collect_usage_pieces(context)), prefix="")
    definition.format_help_text(context, formatter)
    shown = [p for p in definition.params if isinstance(p, click.Option) and p.opts[0] not in filled]
    records = [record for option in shown if (record := option.get_help_record(context))]
    if command.name in ("scan", "keys"):
        records = [(name, SCAN_LIMIT if name.startswith("--limit") else text) for name, text in records]
    for title, rows in (("Options", records), ("Commands", list(summaries(definition).items()))):
        if rows:
            with formatter.section(title):
                formatter.write_dl(rows, col_max=18)

    # The examples, without the word `nokv` and without --db.
    examples = click.HelpFormatter()
    definition.format_epilog(context, examples)
    text = examples.getvalue().replace("  nokv ", "  ")
    formatter.write("\n" + re.sub(r" --db \S+", "", text))

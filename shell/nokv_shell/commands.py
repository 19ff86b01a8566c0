"""The shell's commands: those of `nokv`, and those that control the session.

A `nokv` command that is not listed here works too. It runs in a child process, and needs `\\writemode on`.
"""

import click

from nokv.cli.main import cli
from nokv.cli.output import output_option
from nokv.cli.paths import TargetPath
from nokv.cli.tree import summaries

DATA = frozenset({"get", "exists", "put", "edit", "patch", "del", "ttl", "expire", "scan", "keys", "count"})
"""Commands that use the session's open database, or its transaction."""

WRITES = frozenset({"put", "edit", "patch", "del", "expire"})
"""The commands of `DATA` that change keys."""

IN_FAMILY = DATA | {
    *("txn", "tail", "du", "compact", "import", "export", "explain get"),
    *("regions", "region list", "region split", "region merge"),
}
"""Commands that work on the family that `use` has selected."""

QUICK = DATA | {
    *("families", "describe", "du"),
    *("status", "stats", "regions", "stores", "lease", "execution", "explain get", "version", "cluster status"),
    *("region list", "region show", "store list", "root log", "root status", "root snapshot", "root transitions"),
    *("hot", "slow", "blockers", "elections"),
}
"""Commands that run inside the shell's process, because they leave nothing behind after an interrupt."""

_READ_ONLY = frozenset(
    {
        *("status", "list", "show", "dump", "check", "verify", "audit", "plan", "report", "digest", "export", "tail"),
        *("check-history", "doctor", "top", "watch", "man", "completion", "collapse", "mark", "locks", "commands"),
        "sql",
    }
)
"""A command that ends with one of these words does not change its target."""

ALIASES = {
    **dict.fromkeys(("quit", "\\quit", "\\q"), "exit"),
    **dict.fromkeys(("?", "\\?", "\\help"), "help"),
    "set": "put",
    "mget": "get",
    "delete": "del",
    "\\top": "top",
    "\\watch": "watch",
    "\\c": "\\connect",
}


def is_read_only(name: str) -> bool:
    """Return True if the command does not change its target."""
    _, _, last_word = name.rpartition(" ")
    return name in QUICK - WRITES or name == "backup create" or last_word in _READ_ONLY


def _own(example: str, text: str, *parameters: click.Parameter) -> tuple[str, click.Command]:
    """Return the name and the definition of a session command. The name is the first word of `example`."""
    name, *_ = example.split()
    epilog = f"\b\nExample:\n  {example}"  # \b keeps click from rewrapping the lines.
    return name, click.Command(name, params=list(parameters), help=text, epilog=epilog, options_metavar="")


def _optional(name: str, *choices: str) -> click.Argument:
    return click.Argument([name], type=click.Choice(choices) if choices else None, required=False)


# The commands that the shell has and `nokv` has not. The session carries them out.
OWN = dict(
    [
        _own(
            "use orders",
            "Select the column family for the next commands. Without FAMILY, return to the plain one.",
            _optional("family"),
        ),
        _own("begin", "Begin a transaction. Until commit, only this session sees what put and del write."),
        _own("commit", "Commit the transaction: either all of its writes take effect, or none."),
        _own("rollback", "Discard the transaction."),
        _own(
            "help region split",
            "List the commands, or explain one.",
            click.Argument(["words"], metavar="[COMMAND]...", nargs=-1),
        ),
        _own("\\why", "Explain the last error, and say what to do next."),
        _own("\\writemode on", "Allow or refuse changes in this session.", _optional("switch", "on", "off")),
        _own(
            "\\set theme light",
            "Show the settings, or change one. output: table, json, jsonl. theme: dark, light, mono. pager and timing:"
            " on, off.",
            _optional("setting", "output", "theme", "pager", "timing"),
            _optional("choice"),
        ),
        _own(
            "\\connect nokv://10.0.0.1:2379",
            "Switch to another target.",
            click.Argument(["name"], metavar="TARGET", type=TargetPath()),
        ),
        _own(
            "root-log 127.0.0.1:2380 --limit 5",
            "The same as `root log --addr ADDRESS`.",
            click.Argument(["address"]),
            click.Option(["--from", "first"], default="0", help="Start at this revision."),
            click.Option(["--limit"], help="Maximum number of events.  [default: 20 on a terminal, otherwise all]"),
        ),
        _own("exit", "Exit the shell; quit and Ctrl-D do the same."),
    ]
)
output_option(OWN["root-log"])


def all_commands() -> dict[str, str]:
    """Return the name and one line of help of every command."""
    found = {name: text for name, text in summaries(cli).items() if name != "shell"}
    return {
        **found,
        "\\top": found["top"],
        **{name: definition.get_short_help_str(limit=70) for name, definition in OWN.items()},
    }

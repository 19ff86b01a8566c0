"""Completes the commands in a hint with the directory or the cluster that the user has named.

The code that raises an error does not know how the user named the target, so it suggests `nokv regions`. That command
only works as printed once it has the user's `--db` and certificate. The hint of an error may come from another process,
so it is read as text, and each command's own parser says which options it takes.
"""

import re
import shlex
from collections.abc import Sequence
from itertools import pairwise

import click

from nokv.api.hints import Hint, Needs
from nokv.cli.locations import resolve_target
from nokv.errors import NoKVError

COMMAND = re.compile(r"(?<![\w./-])(?<!, )nokv ((?:'[^']*'|[^'`;])+?)(?=$|[`;]|  #| &&)")
"""Finds a command that ends a clause, unless it is only the last item of a list.

The word `nokv` must not continue a name or a path, nor follow a comma. Its arguments may be in single quotes. They end
at the end of the text, or before a backtick, a semicolon, a comment or `&&`.
"""
_ALIASES = {"--workdir": "workdir", "--dir": "directory"}
_ALIASES |= dict.fromkeys(("--coordinator", "--coordinator-addr", "--pd-addr"), "coordinator")
"""Maps each alias of `--db` to the kind of target that it names, which is also the name of its parameter."""
_OF_GROUP = ("--addr", "--family")
"""Options that a hint takes over only from a command of the same group."""
_ANY_CLUSTER = " --db HOST:PORT"
"""The placeholder with which a command in a hint ends if it needs a cluster."""


def completed(hint: str, words: Sequence[str], root: click.Command) -> str:
    """Return `hint`, in which each command has the options of the command line `words` that name its target.

    `root` is the command `nokv`.
    """
    if isinstance(hint, Hint) and hint.needs is Needs.NOTHING:
        return hint
    # The user's line may not parse, so each word is taken as an option, with the next word as its value.
    given: list[tuple[str, str]] = []
    for word, following in pairwise([*words, ""]):
        name, equals, value = word.partition("=")
        given.append((name, value if equals else following))

    def complete(found: re.Match[str]) -> str:
        """Return one command of the hint, with the options that it lacks."""
        line = found[0].removesuffix(_ANY_CLUSTER)
        try:
            own = shlex.split(line)[1:]  # the words of the hint after `nokv`
            command, arguments = parse(own, root)
            kind, target, tls_dir = _target(given)
        except ValueError, OSError, ImportError, click.ClickException, NoKVError:
            return found[0]  # It is a sentence about a command, or the user's target is itself the problem.
        takes = {name: parameter for parameter in command.params for name in parameter.opts}
        missing: list[str] = []

        # 1. Add the target, unless the command has one. An optional argument may be a target, or part of an example.
        has_target = {"--db", "--addr", "--help", *_ALIASES} & set(own) or any(not arg.required for arg in arguments)
        if not has_target:
            if own[:1] == list(words[:1]):  # Both commands are of one group, such as `region`.
                for name, value in given:
                    missing += [name, value] if name in _OF_GROUP and name in takes else []
            takes_kind = "--db" in takes and any(parameter.name == kind for parameter in command.params)
            needs_cluster = line != found[0]  # It has ended with the placeholder for a cluster's address.
            if takes_kind and not (needs_cluster and kind == "workdir"):
                missing += target

        # 2. Add the certificate. A server receives `--tls-dir` as a parameter, and that names its own certificate.
        is_client = "--tls-dir" in takes and not takes["--tls-dir"].expose_value and "--tls-dir" not in own
        # The certificate is needed if the hint has an address, or gets the target for which the user has named one.
        names_server = "--addr" in own or any(re.search(r":(\d+|PORT)$", word) for word in own)
        if is_client and tls_dir and (names_server or (missing and "--tls-dir" in dict(given))):
            missing += ["--tls-dir", tls_dir]
        return f"{line} {shlex.join(missing)}" if missing else found[0]

    text = COMMAND.sub(complete, hint)
    return hint if text == hint else text  # An unchanged Hint keeps its class.


def parse(words: Sequence[str], root: click.Command) -> tuple[click.Command, list[click.Argument]]:
    """Return the command that `words` name, and those of its arguments that have got a value.

    Raise click.UsageError if its parser refuses the words. Their values are not checked, as they may be placeholders.
    """
    # 1. Descend through the groups, as far as the words name subcommands.
    command, unread = root, list(words)
    while unread and isinstance(command, click.Group):
        inner = command.get_command(click.Context(command), unread[0])
        if inner is None:
            break
        command, unread = inner, unread[1:]

    # 2. Parse the rest as the options and arguments of that command.
    values, extra, _ = command.make_parser(click.Context(command)).parse_args(unread)
    arguments = [arg for arg in command.params if isinstance(arg, click.Argument)]
    filled = [arg for arg in arguments if isinstance(value := values.get(arg.name or ""), str | tuple) and value]
    if extra or any(arg.required and arg not in filled for arg in arguments):
        raise click.UsageError(f"wrong arguments: {shlex.join(words)}")
    return command, filled


def _target(given: Sequence[tuple[str, str]]) -> tuple[str, list[str], str | None]:
    """Return the kind of the target among these options, the words that name it, and its certificate."""
    named = [(name, value) for name, value in given if name == "--db" or name in _ALIASES]
    kind, tls_dir = "", None
    if named:
        first_flag, first_value = named[0]
        kind, address, tls_dir = resolve_target(first_value)
        if kind == "directory" and tls_dir is None:
            from nokv.local.cluster import LocalCluster

            tls_dir = LocalCluster.load(address).client_tls_dir
        # An alias fixes the kind. Further options are kept if they name the same kind, such as more coordinators.
        kind = _ALIASES.get(first_flag, kind)
        named = [(name, value) for name, value in named if _ALIASES.get(name, kind) == kind]
    return kind, [word for pair in named for word in pair], dict(given).get("--tls-dir", tls_dir)

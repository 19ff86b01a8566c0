"""`\\why`: explains the last error, checks the target's current state, and suggests what to do next."""

from collections.abc import Iterator
from typing import NamedTuple

from nokv import errors
from nokv.api.hints import Hint
from nokv.api.literal import printable
from nokv.cli.layout import cut
from nokv.cli.selection import Selection
from nokv.cli.words import Forms
from nokv.cluster.keytext import format_key
from nokv_shell.grammar import Command
from nokv_shell.target import Target, names_target

MEANINGS: dict[type, tuple[str, str]] = {
    errors.UsageError: ("The line was not understood.", "help"),
    errors.NotFound: ("The target answered, but has nothing with this name.", ""),
    errors.Duplicate: ("Another record has this value of a unique index. Nothing was written.", "describe"),
    errors.SchemaMismatch: ("The records and the declaration of the family do not agree.", "describe"),
    errors.ReadOnly: ("Nothing was changed. A session only reads until you allow changes.", "\\writemode on"),
    errors.Locked: ("One process at a time writes to a directory. Reading works beside it.", "\\writemode off"),
    errors.ModeError: ("A promoted directory belongs to its cluster, which does the writing.", "migrate status"),
    errors.NotSupported: ("This kind of target cannot do that. Nothing was changed.", "status"),
    errors.PreconditionFailed: ("The command is not allowed in the present state.", ""),
    errors.Conflict: (
        "Another client changed a key of the transaction after it began. None of its writes happened.",
        "begin, and repeat the steps",
    ),
    errors.KeyLocked: ("Another client's transaction holds the key, and has not ended. Nothing was done.", "blockers"),
    errors.RetryError: ("The target is busy or is changing. Nothing was done.", "repeat the command"),
    errors.Unavailable: (
        "No answer came. A key needs a coordinator for its route, and a majority of its replicas.",
        "watch status",
    ),
    errors.Indeterminate: (
        "The write was sent and not answered. It may have happened, or may happen yet.",
        "get the key before you write it again",
    ),
    errors.NotTrusted: ("One side does not accept the other's certificate. Repeating does not help.", "doctor"),
    errors.Corruption: ("Stored bytes are damaged. A backup loses less than a repair.", "repair --dry-run"),
    errors.NoKVError: ("The command failed.", "doctor"),
}
"""Maps an error class to its explanation, and to the advice that is shown if the error has no hint."""


class Failure(NamedTuple):
    """The last error of a session. `command` is None if the line could not be parsed."""

    line: str
    command: Command | None
    error: errors.NoKVError
    cause: str
    family: str | None  # the one that `use` had selected


def why_text(failure: Failure | None, target: Target) -> str:
    """Return the output of `\\why`, as lines that each have a label."""
    if failure is None:
        return "nothing has failed in this session"
    error = failure.error

    # Explain the error by its nearest class that has a meaning. `otherwise` is the advice if it has no hint.
    meaning, otherwise = next(MEANINGS[kind] for kind in type(error).__mro__ if kind in MEANINGS)
    if isinstance(error, errors.ReadOnly) and error.hint != otherwise:  # The session has not caused this refusal.
        meaning, otherwise = "The directory takes no writes now.", "doctor"
    lines = [("line", cut(failure.line, 200)), ("error", str(error)), ("cause", failure.cause), ("means", meaning)]

    # Look at the session's target, unless the command has named another one.
    if failure.command is not None and not names_target(failure.command):
        try:
            lines += _findings(failure.command, failure.family, error, target)
        except errors.NoKVError as another:
            lines.append(("now", str(another)))

    # End with advice, unless the findings have given some.
    last_label, _ = lines[-1]
    if last_label != "next":
        lines.append(("next", error.hint or otherwise))
    lines = [(label, text.for_prompt() if isinstance(text, Hint) else text) for label, text in lines]
    return "\n".join(f"{label:<5}  {printable(text)}" for label, text in lines if text)


def _findings(
    command: Command, family: str | None, error: errors.NoKVError, target: Target
) -> Iterator[tuple[str, str]]:
    """Examine the target now, and yield labelled lines: the keys near a missing one, or the cluster's problems."""
    if isinstance(error, errors.NotFound) and command.name == "get" and command.arguments == 1:
        word = next(token for token, parameter in command.parts if parameter and parameter.name == "key")
        selection = Selection(target.data(), command.option("--family") or family)
        data = selection.data
        key = selection.key(word.argument(forms=Forms.ALL))
        near = [*(data.scan(None, key, reverse=True, limit=2) if key else ()), *data.scan(key, limit=2)]
        formatted = format_key if selection.types is None else selection.types.key_text
        names = ", ".join(formatted(found, limit=60) for found, _ in sorted(near))
        yield "now", f"the nearest keys are {names}" if near else "this family has no keys at all"
    elif isinstance(error, errors.Unavailable | errors.RetryError) and not isinstance(error, errors.Conflict):
        view = target.view()
        if view is None:
            return
        yield from (("now", problem) for problem in view["problems"] or ["the cluster is healthy"])
        yield from (("next", step) for step in view["next"])
        if isinstance(error, errors.Indeterminate):
            _meaning, advice = MEANINGS[errors.Indeterminate]
            yield "next", advice
        elif view["healthy"]:
            remedy = error.hint if isinstance(error, errors.RetryError) else ""
            yield "next", remedy or "repeat the command"

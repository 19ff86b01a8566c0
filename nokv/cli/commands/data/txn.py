"""`nokv txn`: several reads and writes as one transaction.

A step is one line of the input, such as `put KEY VALUE`. It is split into words before the database is opened, and
becomes a `TxnOperation` afterwards, because the stored keys decide whether a word is text or a typed value.
"""

import sys
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

import click

import nokv
from nokv.cli.confirm import ask_yes, dry_run_option
from nokv.cli.host import Data, at_prompt
from nokv.cli.notation import any_shape_option, key_text, print_by, typed_option, value_text, value_word
from nokv.cli.output import counted, emit, output_option
from nokv.cli.selection import Selection
from nokv.cli.target import Target, current_tls_dir, target_options, timeout_option
from nokv.cli.words import Token, commands_of, require_closed, words_of
from nokv.env.text import decode_text
from nokv.errors import PreconditionFailed, UsageError

STEPS = {"get": "KEY", "put": "KEY VALUE", "del": "KEY", "expect": "KEY VALUE", "absent": "KEY"}
"""The arguments of each action."""
CHECKED_PUTS_MAX = 50
"""Only the first puts are compared with the stored rows, because each comparison takes two scans."""


class TxnOperation(NamedTuple):
    action: str
    key: bytes
    value: bytes | None = None


@click.command()
@click.argument("lines", metavar="[STEP]...", nargs=-1)
@target_options
@any_shape_option
@dry_run_option
@typed_option
@timeout_option
@output_option
def txn(lines: tuple[str, ...], target: Target, any_shape: bool, dry_run: bool, timeout_s: float, output: str) -> None:
    """Run several steps as one transaction: either all of its writes take effect, or none.

    A step is `get KEY`, `put KEY VALUE`, `del KEY`, `expect KEY VALUE` or `absent KEY`. The last two are conditions,
    and the exit code is 4 if one does not hold. Without arguments, the steps are read from standard input, one per
    line. A # between spaces begins a comment. After a conflict with another writer, the transaction is retried.
    """
    # 1. Parse the steps. Blank lines and comments are skipped.
    texts = [line for argument in lines for line in commands_of(argument)]
    if not lines and not sys.stdin.isatty():
        texts = decode_text(sys.stdin.buffer.read(), "standard input").split("\n")
    parsed = [_step(line, tokens) for line in texts if (tokens := words_of(line))]
    if not parsed:
        raise UsageError("the transaction has no steps", hint="nokv txn 'expect a 1' 'put a 2'")

    def attempt(transaction: Any) -> list[dict[str, Any]]:
        """Run `steps` once. They and `selection` are set below, when the database is open."""
        reads = _run(steps, selection.within(transaction))
        if dry_run:
            transaction.rollback()
        return reads

    with _database(target, timeout_s) as db:
        # 2. Turn their words into bytes.
        selection = Selection(db, target.family)
        print_by(selection.types)
        steps = [_operation(selection, *words) for words in parsed]

        # 3. Ask before storing a key or value whose shape, such as int or JSON, differs from that of its neighbours.
        puts = [] if any_shape else [step for step in steps if step.action == "put"]
        doubted = [put for put in puts[:CHECKED_PUTS_MAX] if selection.check_shape(put.key, put.value or b"")]
        if doubted and not dry_run:
            ask_yes("Run the transaction anyway?")

        # 4. Run the transaction, which `run` repeats after a conflict.
        reads = db.run(attempt, sync=True)
    writes = sum(step.action in ("put", "del") for step in steps)
    emit("txn", {"committed": not dry_run, "writes": writes, "reads": reads}, output, _text)


def _database(target: Target, timeout_s: float) -> AbstractContextManager[Any]:
    if target.workdir is None:
        return nokv.connect(target.coordinators, timeout_s=timeout_s, tls_dir=current_tls_dir())
    from nokv.backup.opening import open_directory

    return open_directory(target.workdir, write=True, join=True)


def _step(line: str, tokens: list[Token]) -> list[str]:
    """Return the action of a step, and its key and value as arguments of `nokv`."""
    require_closed(tokens)
    action, *arguments = tokens
    operation = action.text.lower()
    if operation not in STEPS or len(arguments) != len(STEPS[operation].split()):
        known = ", ".join(f"'{name} {words}'" for name, words in STEPS.items())
        raise UsageError(f"{line.strip()[:80]!r} is not a step", hint=f"steps are {known}")
    key, *values = arguments
    prompt = at_prompt()
    return [operation, key.argument(prompt=prompt), *(value.argument(is_value=True, prompt=prompt) for value in values)]


def _operation(selection: Selection, action: str, key: str, value: str = "") -> TxnOperation:
    """Convert the words of a step to bytes. Only `put` and `expect` have a value."""
    if action == "put":
        return TxnOperation(action, *selection.row(key, value_word(value)))
    wanted = selection.written_key(key) if action == "del" else selection.key(key)
    return TxnOperation(action, wanted, selection.value(wanted, value_word(value)) if action == "expect" else None)


def _run(steps: list[TxnOperation], data: Data) -> list[dict[str, Any]]:
    """Carry out the steps, and return the results of the gets. Raise PreconditionFailed if a condition fails."""
    reads = []
    for action, key, value in steps:
        if action == "put":
            data.put(key, value or b"")
        elif action == "del":
            data.delete(key)
        elif action == "get":
            reads.append({"key": key, "value": data.get(key)})
        elif (found := data.get(key)) != value:  # expect, or absent, whose value is None
            raise PreconditionFailed(
                f"{key_text(key, limit=80)} is {_shown(found, 80)}, not {_shown(value, 80)}: nothing was written"
            )
    return reads


def _shown(value: bytes | None, limit: int = 0) -> str:
    return "(not there)" if value is None else value_text(value, limit)


def _text(payload: dict[str, Any]) -> str:
    end = f"{'committed' if payload['committed'] else 'would commit'} {counted(payload['writes'], 'write')}"
    return "\n".join([*(f"{key_text(read['key'])}  {_shown(read['value'])}" for read in payload["reads"]), end])

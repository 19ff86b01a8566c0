"""`nokv check-history`: check whether a correct database could have produced a recorded history."""

import click

from nokv.cli.output import counted, emit, output_option


@click.command("check-history")
@click.argument("file", type=click.Path(allow_dash=True))
@click.option(
    "--model",
    required=True,
    type=click.Choice(["register", "bank", "list-append", "strict"]),
    help="The workload that the history records.",
)
@output_option
def check_history(file: str, model: str, output: str) -> int:
    """Read operations from FILE (JSON Lines, - for standard input) and search them for a consistency anomaly.

    If there is one, print the impossible operation with those around it, and exit with code 1.
    docs/internals/formats/recorded_operations.md describes the file format and what each model detects.
    """
    from nokv.testing.histories import check

    with click.open_file(file, encoding="utf-8", errors="replace") as lines:
        count, finding = check(lines, model)
    near = [] if finding is None else [{"line": line, "operation": text} for line, text in finding.near]
    result = {
        "model": model,
        "operations": count,
        "possible": finding is None,
        "line": None if finding is None else finding.line,
        "problem": None if finding is None else finding.what,
        "near": near,
    }
    if finding is None:
        text = f"{counted(count, 'operation')}: nothing contradicts {model}"
    else:
        text = f"{counted(count, 'operation')}; line {finding.line} is impossible: {finding.what}"
        for line, operation in finding.near:
            text += f"\n{'>' if line == finding.line else ' '} {line:>7}  {operation}"
    emit("check-history", result, output, lambda _: text)
    return 0 if finding is None else 1

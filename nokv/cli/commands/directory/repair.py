"""`nokv repair`: salvage a damaged directory."""

import dataclasses
from functools import partial
from typing import Any

import click

import nokv
from nokv.cli.confirm import ask_name, confirm_option, dry_run_option, name_of, wants_name
from nokv.cli.output import emit, output_option
from nokv.cli.progress import ProgressLine
from nokv.cli.target import workdir_option


@click.command()
@workdir_option
@output_option
@confirm_option
@dry_run_option
def repair(workdir: str, confirm: str, dry_run: bool, output: str) -> None:
    """Salvage what is readable in a damaged directory, so that it opens again. No process may have it open.

    Nothing is deleted: damaged files are moved to its subdirectory lost/. Data that only these files held is missing
    from the database afterwards, and the report describes the effect. A healthy directory is left unchanged.

    --dry-run repairs a temporary view of the directory in TMPDIR, and reports on that.
    """
    from nokv.engine.tools.dry_run import dry_run_repair

    if dry_run or wants_name(confirm):
        with ProgressLine() as line:
            report = dry_run_repair(workdir, partial(line.update, "checking"))
        plan = {**dataclasses.asdict(report), "dry_run": True}
        if dry_run or not plan["changed"]:
            emit("repair", {**plan, "dry_run": dry_run}, output, _repair_text)
            return
        ask_name(name_of(workdir), confirm, _repair_text(plan))
    with ProgressLine() as line:
        report = nokv.repair(workdir, progress=partial(line.update, "repairing"))
    emit("repair", {**dataclasses.asdict(report), "dry_run": False}, output, _repair_text)


def _repair_text(plan: dict[str, Any]) -> str:
    if not plan["changed"]:
        return f"{plan['path']}: healthy, nothing was changed"
    repaired, moved = ("would be repaired", "would move") if plan["dry_run"] else ("repaired", "moved")
    salvaged = f"{plan['tables_kept']} tables, {plan['batches_recovered']} batches from the damaged log"
    head = f"{plan['path']}: {repaired}, {salvaged}"
    lines = [f"found: {line}" for line in plan["problems"]] + [f"{moved}: {name}" for name in plan["lost"]]
    return "\n".join([head, *lines, *(f"note:  {note}" for note in plan["notes"])])

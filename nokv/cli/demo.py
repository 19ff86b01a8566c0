"""The main job on real input (`nokv/local/demo.py`): `make demo`, or `python -m nokv.cli.demo`.

Environment: DEMO_DATA=path (directory, .jsonl, .csv; default: the running Python's standard library), DEMO_DIR=path
(default: artifacts/demo), KEEP=1 (leave the cluster running). Writes artifacts/migration/summary.json and
summary.txt. Exit code 0 only if everything agreed.
"""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import click

from nokv.cli.main import run_command
from nokv.cli.output import note, quoted
from nokv.cli.summary import summary_text, write_summary
from nokv.local.demo import clear, demo
from nokv.local.demo_data import default_source
from nokv.local.migration import MigrationRun
from nokv.local.processes import sigterm_is_interrupt, uninterrupted
from nokv.local.summary import Summary
from nokv.operator.leader import Waiter

__all__ = ["main"]


@click.command()
@click.option("--data", type=click.Path(), envvar="DEMO_DATA", help="A directory, a .jsonl or a .csv file.")
@click.option(
    "--dir",
    "directory",
    type=click.Path(),
    envvar="DEMO_DIR",
    default="artifacts/demo",
    help="Where it works; an earlier demo there is removed.",
)
@click.option("--artifacts", type=click.Path(), default="artifacts/migration", help="Where the summaries go.")
@click.option("--keep", is_flag=True, envvar="KEEP", help="Leave the cluster running.")
def main(data: str | None, directory: str, artifacts: str, keep: bool) -> int:
    """The main job end to end: fill a directory, promote it, replicate it, break it, check it."""
    sigterm_is_interrupt()
    base, folder = Path(directory).absolute(), Path(artifacts)
    clear(base)
    summary = Summary("nokv demo", note)
    job = MigrationRun(base / "data", base / "cluster", summary, waiter=Waiter(60.0, 0.05))
    try:
        with summary.recording_errors():
            demo(Path(data) if data else default_source(), job)
    finally:
        failed = sys.exc_info()[0] is not None
        with uninterrupted():
            if not keep or failed:
                job.stop()
            write_summary(summary, folder)
        click.echo("\n" + summary_text(summary))
        note(f"\nwritten: {folder}/summary.json and summary.txt")
    if keep:
        command, place = _command(), quoted(job.directory)
        click.echo(f"\nattach:  {command} scan --limit 5 --dir {place}")
        click.echo(f"         {command} cluster status --dir {place}")
        click.echo(f"         python: nokv.connect({job.running.coordinator_addresses})")
        click.echo(f"stop:    {command} cluster down --dir {place}")
    return 0 if summary.ok else 1


def _command() -> str:
    """How to call `nokv` from this shell."""
    if shutil.which("nokv"):
        return "nokv"
    beside = Path(sys.executable).with_name("nokv")
    return str(beside) if beside.exists() else f"{sys.executable} -m nokv.cli"


if __name__ == "__main__":
    sys.exit(run_command(main))

"""The command behind `make demo` and `python -m scripts.demo`. `stages.py` describes its stages.

It reads three environment variables: DEMO_DATA (a directory, a .jsonl or a .csv file; by default Python's standard
library), DEMO_DIR (by default artifacts/demo) and KEEP=1 (leave the cluster running). It writes summary.json and
summary.txt to artifacts/migration. The exit code is 0 only if every check passed.
"""

import shlex
import shutil
import sys
from pathlib import Path

import click

from nokv.admin.core.system import connect_admin
from nokv.cli.main import run_command
from nokv.cli.output import note, quoted
from nokv.cli.summary import check_artifacts, summary_text, write_summary
from nokv.local.processes import sigterm_is_interrupt, uninterrupted
from nokv.local.promote.goal import MigrationGoal
from nokv.local.promote.host import LocalHost
from nokv.local.promote.run import MigrationRun
from nokv.local.promote.summary import Summary
from scripts.demo.data import default_source
from scripts.demo.stages import clear, demo


@click.command()
@click.option("--data", type=click.Path(), envvar="DEMO_DATA", help="Load this directory, .jsonl file or .csv file.")
@click.option(
    "--dir",
    "directory",
    type=click.Path(),
    envvar="DEMO_DIR",
    default="artifacts/demo",
    help="Working directory. An earlier demo in it is removed.",
)
@click.option(
    "--artifacts", type=click.Path(), default="artifacts/migration", help="Write the summaries to this directory."
)
@click.option("--keep", is_flag=True, envvar="KEEP", help="Leave the cluster running.")
def main(data: str | None, directory: str, artifacts: str, keep: bool) -> int:
    """Fill a directory, promote it, replicate it, kill a store and verify every key."""
    sigterm_is_interrupt()
    base, folder = Path(directory).absolute(), Path(artifacts)
    check_artifacts(folder)
    clear(base)

    # Run the demo. However it ends, stop its cluster unless --keep was given, and write the summary.
    summary = Summary("nokv demo", note)
    job = MigrationRun(
        LocalHost(), base / "data", base / "cluster", summary, MigrationGoal(no_tls=True)
    )  # Its data is made up.
    job.is_disposable = True
    try:
        with summary.recording_errors():
            connect_admin().run(demo, Path(data) if data else default_source(), job)
    finally:
        with uninterrupted():
            if not keep and job.running_names():
                job.stop()
            write_summary(summary, folder)
        click.echo("\n" + summary_text(summary))
        note(f"\nwritten: {folder}/summary.json and summary.txt")

    if keep:
        command = _command()
        cluster = quoted(job.directory)
        click.echo(f"\nattach:  {command} scan --limit 5 --db {cluster}")
        click.echo(f"         {command} cluster status --db {cluster}")
        click.echo(f"         python: nokv.connect({job.running.coordinator_addresses})")
        click.echo(f"stop:    {command} cluster down --db {cluster}")
    return 0 if summary.ok else 1


def _command() -> str:
    """Return the command line that starts `nokv` from the user's shell."""
    if shutil.which("nokv"):
        return "nokv"
    beside = Path(sys.executable).with_name("nokv")
    return shlex.join([str(beside)] if beside.exists() else [sys.executable, "-m", "nokv.cli"])


if __name__ == "__main__":
    sys.exit(run_command(main, name="demo"))

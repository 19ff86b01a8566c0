"""`nokv cluster drill`: inject a fault into one process of a local cluster, and check how the cluster reacts."""

from typing import TYPE_CHECKING

import click

from nokv.cli.commands.cluster.local import dir_option
from nokv.cli.output import emit, note, output_option, table
from nokv.local.drills import HOLD_S, Drill
from nokv.local.faults import FAULTS
from nokv.local.processes import sigterm_is_interrupt

if TYPE_CHECKING:
    from nokv.local.reports import DrillReport


@click.command()
@click.argument("fault", type=click.Choice(list(FAULTS)))
@click.argument("name")
@dir_option
@click.option(
    "--hold", "hold_s", type=float, default=HOLD_S, show_default=True, help="Minimum duration of the fault, in seconds."
)
@click.option("--dry-run", is_flag=True, help="Print the expected effects without injecting the fault.")
@output_option
def drill(fault: str, name: str, directory: str, hold_s: float, dry_run: bool, output: str) -> int:
    """Kill, pause or partition the process NAME, and then undo the fault.

    Prints each expected effect, what was observed, and how long it took. The exit code is 1 if an expected effect did
    not occur.

    \b
    Example:
      nokv cluster drill partition store-1 --db c
    """
    sigterm_is_interrupt()
    planned = Drill(directory, fault, name, hold_s=hold_s)
    passed = dry_run or planned.run(lambda step: note(f"{step.state}: {step.expected}"))
    emit("cluster-drill", planned.report(), output, _text)
    return 0 if passed else 1


def _text(report: DrillReport) -> str:
    rows = [
        (step["expected"], step["seen"] or "-", f"{step['after_s']:.2f} s" if step["state"] == "seen" else "-")
        for step in report["steps"]
    ]
    verdict = f"{report['fault']} {report['process']}: {report['state']}"
    return f"{table(['should happen', 'did happen', 'after'], rows)}\n\n{verdict}"

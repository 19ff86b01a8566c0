"""`nokv explain get`: trace one read and time each of its stages."""

from time import perf_counter_ns
from typing import Any

import click

from nokv.cli.main import LazyGroup
from nokv.cli.notation import notation_options
from nokv.cli.output import counted, duration_text, emit, output_option, table
from nokv.cli.selection import locate
from nokv.cli.target import Target, current_admin, target_options
from nokv.engine.tools.explain import ExplainedStep, Lookup

KIND_DELETE = 0
"""The kind of an entry of the engine that records a delete."""


@click.group(cls=LazyGroup, lazy={"get": (".data.explain:get", "Read one key, and time each step.")})
def explain() -> None:
    """Trace an operation and show where its time goes."""


@click.command()
@click.argument("key")
@target_options
@click.option("--timeout", "timeout_s", type=click.FloatRange(0.1), default=5.0, help="Seconds to wait for a leader.")
@notation_options
@output_option
def get(key: str, target: Target, timeout_s: float, output: str) -> None:
    """Read KEY once and show how long each step took.

    On a cluster the steps are route, leader, read index and apply, followed by the engine's memtable, level and block.
    Route and leader each include a new connection, which a long-lived client opens only once. A directory is opened
    just for this read, so none of its pages are mapped yet.
    """
    space, wanted = locate(target, key, timeout_s=timeout_s)
    if target.workdir is not None:
        steps, size = _in_directory(target.workdir, target.family or "plain", wanted)
    else:
        from nokv.admin.maintenance.explain import explain_get

        steps, size = current_admin(target.coordinators, wait_s=timeout_s).run(explain_get, space.wrap(wanted))
    payload = {
        "key": wanted,
        "found": size is not None,
        "value_bytes": size,
        "elapsed_ns": sum(step.elapsed_ns for step in steps),
        "steps": [step._asdict() for step in steps],
    }
    emit("explain-get", payload, output, _text)


def _in_directory(workdir: str, family: str, key: bytes) -> tuple[list[ExplainedStep], int | None]:
    """Trace a read in a directory. Return its steps, and the size of the value or None if the key is missing."""
    from nokv.backup.opening import open_directory, require_readable

    require_readable(workdir, write=False)
    with open_directory(workdir, write=False) as db:
        data = db if family == "plain" else db.family(family)
        # Walk the memtables and levels step by step, and then time an ordinary get.
        lookup = Lookup(db)
        entry = lookup.key(family, key)
        began = perf_counter_ns()
        value = data.get(key)
        elapsed_ns = perf_counter_ns() - began

    # The get finds nothing although the newest entry is a put, if that has expired or a range delete covers it.
    hidden = False
    if value is None and entry is not None:
        _, kind, _ = entry
        hidden = kind != KIND_DELETE
    detail = "it has expired, or its range was deleted" if hidden else "the get itself, after these steps"
    return [*lookup.steps, ExplainedStep("read", elapsed_ns, detail)], None if value is None else len(value)


def _text(payload: dict[str, Any]) -> str:
    outcome = f"a value of {counted(payload['value_bytes'], 'byte')}" if payload["found"] else "no such key"
    steps = [*payload["steps"], {"name": "total", "elapsed_ns": payload["elapsed_ns"], "detail": outcome}]
    rows = [(step["name"], duration_text(step["elapsed_ns"]).rjust(7), step["detail"]) for step in steps]
    return table(["step", "   time", "what happened"], rows)

"""Prints the summary of a demo or migration run, and writes it as summary.json and summary.txt."""

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import click

from nokv.cli.output import emit, json_text, note, table
from nokv.env.files import OsFiles
from nokv.env.ownership import in_the_way, read_part
from nokv.env.whole import replace_file
from nokv.local.processes import uninterrupted
from nokv.local.promote.summary import Summary

KIND = "migration-summary"

artifacts_option = click.option(
    "--artifacts",
    type=click.Path(),
    default="artifacts/migration",
    show_default=True,
    help="Write summary.json and summary.txt to this directory.",
)


@contextmanager
def reporting(summary: Summary, artifacts: Path, output: str) -> Iterator[None]:
    """Write and print the summary of the promotion in the block, however that ends, even after Ctrl-C."""
    check_artifacts(artifacts)
    try:
        with summary.recording_errors():
            yield
    finally:
        with uninterrupted():
            written = write_summary(summary, artifacts)
            emit(KIND, summary.as_dict(), output, lambda _: "\n" + summary_text(summary))
            note(f"\n{'written' if written else 'kept from before'}: {artifacts}/summary.json and summary.txt")


def check_artifacts(artifacts: Path) -> None:
    """Raise UsageError if `write_summary` would replace a file that is not an earlier summary."""
    data, text = str(artifacts / "summary.json"), str(artifacts / "summary.txt")
    # A summary names its kind in its first bytes. If summary.json is one, summary.txt is taken to be one too.
    head = read_part(OsFiles(), data, start=0, size=100) or b""
    is_summary = f'"kind": "{KIND}"'.encode() in head
    if not is_summary:
        for path in filter(os.path.lexists, (data, text)):
            raise in_the_way(path)


def write_summary(summary: Summary, artifacts: Path) -> bool:
    """Write summary.json and summary.txt into `artifacts`, replacing each file atomically.

    Return False instead if they record this directory's promotion, and a repeated run has nothing better to say.
    """
    if summary.is_repeated and _has_better(summary, artifacts):
        return False
    artifacts.mkdir(parents=True, exist_ok=True)
    texts = {"summary.json": json_text(KIND, summary.as_dict(), indent=2), "summary.txt": summary_text(summary)}
    for name, text in texts.items():
        replace_file(str(artifacts / name), f"{text}\n".encode(), OsFiles())
    return True


def _has_better(summary: Summary, artifacts: Path) -> bool:
    """Return True if the folder records a successful promotion of this directory, to which `summary` adds nothing."""
    try:
        earlier = json.loads((artifacts / "summary.json").read_bytes())
    except FileNotFoundError, ValueError:
        return False
    now = summary.as_dict()
    if not earlier.get("ok") or os.path.realpath(earlier.get("workdir", "")) != os.path.realpath(now["workdir"]):
        return False
    # The new summary adds nothing if its run has failed, has no digest of the data, or is the recorded run itself.
    is_same = earlier.get("started_at") == now["started_at"] and len(now["stages"]) <= len(earlier.get("stages", ()))
    return not now["ok"] or "digest_before" not in now or is_same


def summary_text(summary: Summary) -> str:
    """Format the outcome, the stages, the digest of each replica, and the membership before and after."""
    outcome = "ok" if summary.ok else f"FAILED: {summary.error}"
    lines = [f"{summary.title}: {outcome} in {summary.as_dict()['duration_s']:.1f} s", ""]

    # One row for each stage, with those of its details that fit into a cell.
    rows = []
    for stage in summary.stages:
        scalars = {name: value for name, value in stage["details"].items() if isinstance(value, str | int | float)}
        details = ", ".join(f"{name.replace('_', ' ')} {value}" for name, value in scalars.items())
        rows.append((stage["name"], "ok" if stage["ok"] else "FAILED", f"{stage['duration_s']:.2f}", details))
    lines.append(table(["stage", "result", "seconds", "details"], rows))

    # The remaining facts exist only if the run has got far enough.
    digests = summary.facts.get("digests", {})
    if digests:
        shown = [
            (name, row["digest"], row["keys"], row["bytes"], row["applied_index"]) for name, row in digests.items()
        ]
        lines += ["", table(["replica", "digest", "keys", "bytes", "applied"], shown)]
    for restart in summary.facts.get("restarted", []):
        lines.append(f"died unexpectedly, restarted: {restart['name']} (during {restart['stage']})")
    for name in ("digest_before", "client_digest"):
        if name in summary.facts:
            lines.append(f"{name.replace('_', ' ')}: {summary.facts[name]}")
    for fact in ("membership_before", "membership_after"):
        if fact in summary.facts:
            members = ", ".join(
                f"{member['store_id']}:{member['peer_id']} {member['role']}" for member in summary.facts[fact]
            )
            lines.append(f"{fact.replace('_', ' ')}: {members}")
    return "\n".join(lines)

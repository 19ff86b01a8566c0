"""`nokv check`: verify the files of a directory, and compare the indexes of any database with its records."""

import dataclasses
import shlex
from functools import partial
from typing import Any

import click

import nokv
from nokv.api.schema.checking import FAULTS_MAX, Fault, check_indexes
from nokv.api.schema.driving import finish
from nokv.cli.output import counted, emit, output_option
from nokv.cli.progress import ProgressLine
from nokv.cli.selection import Selection, declared_families
from nokv.cli.target import Target, open_data, target_options, timeout_option
from nokv.engine.directory.mode import STANDALONE, read_mode
from nokv.env.files import OsFiles
from nokv.errors import Corruption, Locked

Row = dict[str, Any]


@click.command()
@target_options
@click.option("--indexes", is_flag=True, help="Only compare indexes and records, which works beside running programs.")
@timeout_option
@output_option
def check(target: Target, indexes: bool, timeout_s: float, output: str) -> None:
    """Verify a database without changing it. The exit code is 6 if it is damaged.

    First, every byte of a directory is read and verified, for which no program may have it open. That step is left out
    on a cluster, and with --indexes or --family. Then the records of each declared family are compared with its
    declaration and its indexes, in one snapshot. `nokv region check` compares the replicas of a cluster.
    """
    payload: Row = {"path": target.workdir, "problems": [], "families": [], "unfinished": [], "faults": []}
    has_records = True
    if target.workdir is not None and not indexes and target.family is None:
        payload |= _check_files(target.workdir)
        has_records = not payload["problems"] and read_mode(target.workdir, OsFiles()).mode == STANDALONE
    if has_records:
        payload |= _check_records(target, timeout_s)
    payload["healthy"] = not (payload["problems"] or payload["faults"])
    emit("check", payload, output, _text)

    if payload["problems"]:
        raise Corruption(
            f"{target.workdir} has {counted(len(payload['problems']), 'problem')}",
            hint=f"restore a backup, or keep what can be read: nokv repair --db {shlex.quote(str(target.workdir))}",
        )
    if faults := payload["faults"]:
        number = ("at least " if len(faults) >= FAULTS_MAX else "") + counted(len(faults), "fault")
        raise Corruption(f"the declared families have {number}", hint=_remedies(faults)[0])


def _check_files(workdir: str) -> Row:
    with ProgressLine() as line:
        try:
            report = nokv.check(workdir, indexes=False, progress=partial(line.update, "checking"))
        except Locked as error:
            raise Locked(str(error), hint="stop that program, or check only the records with --indexes") from None
    return dataclasses.asdict(report)


def _check_records(target: Target, timeout_s: float) -> Row:
    checked, unfinished = [], []
    faults: list[Row] = []
    whole = Target(target.workdir, target.coordinators)
    with open_data(whole, write=False, timeout_s=timeout_s) as store, ProgressLine() as line:
        for name in declared_families(store) if target.family is None else [target.family]:
            types = Selection(store, name).declared("check --family")
            if not types.declaration.can_be_checked:
                unfinished.append(name)
                continue
            progress = partial(line.update, f"checking {name}", unit="rows")
            progress(0)
            found = finish(check_indexes(store, name, progress))
            checked.append(name)
            faults += map(_fault_row, found)
    return {"families": checked, "unfinished": unfinished, "faults": faults}


def _fault_row(fault: Fault) -> Row:
    return {**dataclasses.asdict(fault), "remedy": fault.remedy}


def _remedies(faults: list[Row]) -> list[str]:
    """Return the steps that repair all faults. Records come first, because no index can be built from a wrong one."""
    ordered = sorted(faults, key=lambda fault: (fault["kind"] != "misfit", fault["kind"] != "duplicate"))
    return list(dict.fromkeys(fault["remedy"] for fault in ordered))


def _text(payload: Row) -> str:
    lines = []
    if "tables" in payload:
        size = f"{payload['tables']} tables, {payload['entries']} entries, {payload['size_bytes']} bytes"
        lines.append(f"{payload['path']}: {size}" + ("" if payload["problems"] or payload["faults"] else ": healthy"))
        lines += [f"damaged: {problem}" for problem in payload["problems"]]
    faulty = {fault["family"] for fault in payload["faults"]}
    lines += [f"{name}: the records and indexes agree" for name in payload["families"] if name not in faulty]
    lines += [f"{name}: not checked, because its upgrade or adoption is unfinished" for name in payload["unfinished"]]
    lines += [f"{fault['kind']}: {fault['problem']}" for fault in payload["faults"]]
    lines += [f"to repair: {remedy}" for remedy in _remedies(payload["faults"])]
    return "\n".join(lines) or "no family is declared, so there is no index to check"

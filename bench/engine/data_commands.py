"""Compare the commands that move data with sqlite3, DuckDB and tar: python -m bench.engine.data_commands

A figure is the processor time of a whole command, including its start, as the median of some rounds in which NoKV and
its rival alternate. The rows are the lines of Python's standard library, repeated under new keys as often as needed.
A job whose rival is not installed is left out.
"""

import argparse
import csv
import importlib.util
import itertools
import json
import os
import shlex
import shutil
import statistics
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from bench.harness.manual import machine, markdown

FIELDS = ("place", "module", "line", "length", "code")
PAIRS_TABLE = "create table rows (key text primary key, value text)"
WIDE_TABLE = f"create table rows ({', '.join(f'{name} text' for name in FIELDS)}, primary key (place))"
GETS = 2000


@dataclass(frozen=True, slots=True)
class Job:
    """Two lines of `sh` that do the same work. They create only `result*`, and may read what `prepare` has made."""

    name: str
    ours: str
    rival: str
    theirs: str


class Cost(NamedTuple):
    seconds: float
    peak_mib: float


def sqlite(database: str, *commands: str) -> str:
    return shlex.join(["sqlite3", database, *commands])


def duckdb(database: str, statements: str) -> str:
    return shlex.join(["python", "-c", f"import duckdb; duckdb.connect({database!r}).execute({statements!r})"])


def load_sqlite(database: str, table: str, file: str) -> str:
    return sqlite(database, f"{table} without rowid", f".import --csv --skip 1 {file} rows")


ALL_ROWS = "select * from rows"
KEYED = "--key-column place --db result"
JOBS = [
    Job("`scan` into a pipe", "nokv scan --db data | cat", "sqlite3", sqlite("data.sqlite", ALL_ROWS) + " | cat"),
    Job(f"a script of {GETS:,} gets", "nokv shell data < gets.nokv", "sqlite3", "sqlite3 data.sqlite < gets.sql"),
    Job("`copy`", "nokv copy data result", "sqlite3", sqlite("data.sqlite", "vacuum into 'result'")),
    Job("`backup create`", "nokv backup create result --db data", "tar", "tar -c data | zstd -q > result"),
    Job(
        "`backup restore`",
        "nokv backup restore backups --workdir result",
        "tar",
        "mkdir result; zstd -dc data.tar.zst | tar -x -C result",
    ),
    Job(
        "`export` of CSV",
        "nokv export result.csv --db data",
        "sqlite3",
        sqlite("data.sqlite", ".headers on", ".mode csv", ".output result", ALL_ROWS),
    ),
    Job(
        "`export` of JSON Lines",
        "nokv export result.jsonl --db data",
        "sqlite3",
        sqlite("data.sqlite", ".output result", "select json_object('key', key, 'value', value) from rows"),
    ),
    Job(
        "`export` of Parquet",
        "nokv export result.parquet --db data",
        "duckdb",
        duckdb("data.duckdb", "copy rows to 'result.parquet'"),
    ),
    Job(
        "`import` of CSV",
        "nokv import pairs.csv --db result",
        "sqlite3",
        load_sqlite("result", PAIRS_TABLE, "pairs.csv"),
    ),
    Job(
        "`import` of CSV, `--key-column`",
        f"nokv import wide.csv {KEYED}",
        "sqlite3",
        load_sqlite("result", WIDE_TABLE, "wide.csv"),
    ),
    Job(
        "`import` of JSON Lines, `--key-column`",
        f"nokv import wide.jsonl {KEYED}",
        "sqlite3",
        sqlite(
            "result",
            f"{PAIRS_TABLE} without rowid; create temp table lines (line)",
            ".mode ascii",
            r".separator \037 \n",  # No line has this character, so each is one cell.
            ".import wide.jsonl lines",
            "insert into rows select json_extract(line, '$.place'), line from lines",
        ),
    ),
    Job(
        "`import` of Parquet, `--key-column`",
        f"nokv import wide.parquet {KEYED}",
        "duckdb",
        duckdb("result", f"{WIDE_TABLE}; insert into rows from 'wide.parquet'"),
    ),
]

# What the jobs of each rival read, beside the text files and the directory `data`.
PREPARATIONS = {
    "sqlite3": load_sqlite("data.sqlite", PAIRS_TABLE, "pairs.csv"),
    "duckdb": duckdb(
        "data.duckdb",
        f"{PAIRS_TABLE}; insert into rows from read_csv('pairs.csv', quote = '\"', escape = '\"', all_varchar = true); "
        "copy (from 'wide.jsonl') to 'wide.parquet'",
    ),
    "tar": "nokv backup create backups --db data; tar -c data | zstd -q > data.tar.zst",
}


def is_installed(rival: str) -> bool:
    if rival == "duckdb":
        return all(map(importlib.util.find_spec, ("duckdb", "pyarrow")))
    return all(map(shutil.which, ("tar", "zstd") if rival == "tar" else (rival,)))


def source_lines() -> Iterator[tuple[str, ...]]:
    """Yield the FIELDS of each line of code, without an end. One file at a time keeps this process small."""
    library = Path(sysconfig.get_path("stdlib"))
    paths = sorted(path for path in library.rglob("*.py") if "site-packages" not in path.parts and path.is_file())
    for edition, path in ((edition, path) for edition in itertools.count() for path in paths):
        for number, line in enumerate(path.read_text("utf-8", "replace").splitlines(), 1):
            if (code := line.strip()) and code.isprintable():
                place = f"{path.relative_to(library)}:{number:05}:{edition}"
                yield place, path.stem, str(number), str(len(line)), code


def prepare(folder: Path, rows: int, rivals: set[str]) -> None:
    """Write the input files and the databases."""
    with (
        open(folder / "pairs.csv", "w", encoding="utf-8", newline="") as pairs_file,
        open(folder / "wide.csv", "w", encoding="utf-8", newline="") as wide_file,
        open(folder / "wide.jsonl", "w", encoding="utf-8") as objects,
    ):
        pairs, wide = (csv.writer(file, lineterminator="\n") for file in (pairs_file, wide_file))
        pairs.writerow(("key", "value"))
        wide.writerow(FIELDS)
        keys = []
        for number, row in enumerate(itertools.islice(source_lines(), rows)):
            pairs.writerow((row[0], " ".join(row[1:])))
            wide.writerow(row)
            objects.write(json.dumps(dict(zip(FIELDS, row, strict=True)), ensure_ascii=False) + "\n")
            if number * GETS // rows == len(keys):  # The gets are spread over all rows.
                keys.append(row[0])
    (folder / "gets.nokv").write_text("".join(f"get '{key}'\n" for key in keys))
    (folder / "gets.sql").write_text("".join(f"select value from rows where key = '{key}';\n" for key in keys))
    measure(folder, "nokv import pairs.csv --db data; nokv compact --db data")
    for rival in rivals:
        measure(folder, PREPARATIONS[rival])


def measure(folder: Path, line: str) -> Cost:
    """Run a line of `sh` without the results of the previous one."""
    for result in folder.glob("result*"):
        shutil.rmtree(result) if result.is_dir() else result.unlink()
    # Compiled modules are kept and output is buffered, as they are after an installation.
    environment = {**os.environ, "PYTHONDONTWRITEBYTECODE": "", "PYTHONUNBUFFERED": ""}
    environment["PATH"] = os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"]])
    with subprocess.Popen(
        ["sh", "-ec", line], cwd=folder, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE
    ) as process:
        assert process.stderr is not None
        said = process.stderr.read()
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode or b"error:" in said:  # The status of a pipeline is that of its last command.
        raise SystemExit(f"{line} failed: {said.decode(errors='replace')}")
    return Cost(usage.ru_utime + usage.ru_stime, usage.ru_maxrss / (1 << 20 if sys.platform == "darwin" else 1 << 10))


def compare(folder: Path, job: Job, rounds: int) -> list[str]:
    """Return the cells of one job at one size."""
    costs = [(measure(folder, job.ours), measure(folder, job.theirs)) for _ in range(rounds)]
    ours, theirs = (statistics.median(cost.seconds for cost in side) for side in zip(*costs, strict=True))
    peak_mib = max(cost.peak_mib for cost, _ in costs)
    return [f"{ours:.2f}", f"{job.rival}: {theirs:.2f}", f"{ours / theirs:.1f}", f"{peak_mib:.0f}"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, nargs="+", default=[200_000, 2_000_000])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", default="", help="run only the jobs with this text in their names")
    options = parser.parse_args()
    jobs = [job for job in JOBS if options.only in job.name and is_installed(job.rival)]
    for rows in options.rows:
        with tempfile.TemporaryDirectory() as folder:
            prepare(Path(folder), rows, {job.rival for job in jobs})
            table = [[job.name, *compare(Path(folder), job, options.rounds)] for job in jobs]
        print(
            markdown([f"{rows:,} rows", "NoKV, s", "rival, s", "ratio", "NoKV's peak, MiB"], table),
            end="\n\n",
            flush=True,
        )
    print(machine())


if __name__ == "__main__":
    main()

"""Imports and exports text of this machine: source code, C headers, and the descriptions of installed packages."""

import csv
import json
import sysconfig
from pathlib import Path

import click
from commands import command, imported, imported_rows
from report import disk_bytes, disk_cost, observe, rng

import nokv

DELIMITERS = {"csv": ",", "tsv": "\t"}
SOURCES = [
    (Path(sysconfig.get_path("stdlib")), "*.py"),
    (Path(sysconfig.get_path("include")), "*.h"),
    (Path(sysconfig.get_makefile_filename()).parent, "Makefile"),
    (Path(click.__file__).parents[1], "*.dist-info/METADATA"),
]


def passages(source, count, lines_max):
    """Return passages from one of the files of a source."""
    folder, pattern = source
    files = [file for file in sorted(folder.glob(pattern)) if file.stat().st_size]
    lines = rng.choice(files).read_text("utf-8", "replace").splitlines()
    starts = rng.choices(range(len(lines)), k=count)
    return ["\n".join(lines[start : start + rng.randint(1, lines_max)]) for start in starts]


def write_table(kind, rows):
    with open(f"table.{kind}", "w", newline="", encoding="utf-8") as file:
        if kind in DELIMITERS:
            writer = csv.DictWriter(file, list(rows[0]), delimiter=DELIMITERS[kind])
            writer.writeheader()
            writer.writerows(rows)
        else:
            file.writelines(json.dumps(row) + "\n" for row in rows)
    return file.name


for number in range(60):
    kind = rng.choice(["csv", "csv", "tsv", "jsonl"])
    cells = passages(SOURCES[number % len(SOURCES)], 10, rng.choice([1, 8, 30]))
    rows = [{"id": f"row{place}", "text": cell} for place, cell in enumerate(cells)]
    options = rng.choice([["--key-column", "id"], ["--number-rows"]])
    observe(f"import of {kind} #{number}", imported_rows, write_table(kind, rows), *options, right=rows)

texts = [text for source in SOURCES * 10 for text in passages(source, 20, 4)]
pairs = {b"note:%04d" % number: text.encode() for number, text in enumerate(texts)}
with nokv.open("notes") as db:
    db.put_many(pairs)
for kind in ("csv", "tsv", "json", "jsonl", "csv.gz"):
    command("export", f"notes.{kind}", "--db", "notes")
    observe(f"round trip through {kind}", imported, f"notes.{kind}", right=pairs)
for kind, delimiter in DELIMITERS.items():
    with open(f"notes.{kind}", newline="", encoding="utf-8") as file:
        cells = {row["key"].encode(): row["value"] for row in csv.DictReader(file, delimiter=delimiter)}
    for key, value in pairs.items():
        observe(f"exported cell of {kind} #{key.decode()}", cells.get, key, right=value.decode())
disk_cost("all imports and exports", disk_bytes("."))

"""Tests of inspecting the files of a directory through the library, without the command line."""

from pathlib import Path

import pytest

import nokv
from nokv.engine.tools.inspect import count_records, log_records, manifest_values, table_entries, value_records
from nokv.env.files import OsFiles
from nokv.errors import NotFound


def test_every_file_of_a_directory_as_plain_values(tmp_path: Path) -> None:
    path, files = str(tmp_path / "db"), OsFiles()
    with nokv.open(path, value_file_threshold=100, compression="none") as db:
        db.put(b"large", b"x" * 300)
        db.put(b"small", b"1")
        db.flush()
        db.put(b"logged", b"2")
    manifest = manifest_values(files, path)
    (table,), (values,) = manifest["tables"], manifest["value_files"]
    entries = list(table_entries(files, f"{path}/{table['number']:06d}.sst", check=True))
    assert [(entry["key"], entry["kind"], entry["size"]) for entry in entries] == [
        (b"large", "reference", 300),
        (b"small", "put", 1),
    ]
    (value,) = value_records(files, f"{path}/{values['number']:06d}.val", check=True)
    assert (value["key"], value["crc32c"]) == (b"large", entries[0]["crc32c"])
    found, damage = log_records(files, path, payload=True)
    records = list(found)
    assert damage is None
    assert b"logged" in [record["payload"] for record in records if record["name"] == "batch"][-1]
    assert count_records(records)["records"] == len(records)


def test_the_manifest_lists_no_dropped_family(tmp_path: Path) -> None:
    with nokv.open(tmp_path) as db:
        for name in ("replaced", "dropped", "kept"):
            db.family(name, create=True)
        db.drop_family("replaced")
        db.drop_family("dropped")
        db.family("successor", create=True)
        families = db.families()
    assert manifest_values(OsFiles(), str(tmp_path))["families"] == families


def test_a_missing_file_is_refused_before_the_first_row(tmp_path: Path) -> None:
    for look in (table_entries, value_records, log_records):
        with pytest.raises(NotFound):
            look(OsFiles(), str(tmp_path / "absent"))

"""The fuzz targets for imported CSV and JSON Lines. Their reference reads the same file without the compiled parser."""

import io
from functools import partial
from unittest.mock import patch

from nokv.backup.transfer.rows import Layout, read_rows, write_rows
from nokv.errors import UsageError
from tests.fuzz.target import Target

ROWS = [
    (b"plain", b"text", None),
    (b'a "b", c', b"two\nlines\\", 1 << 45),
    ("é😀".encode(), b"\xff\0", None),
    (b"=1", b"1.9E+12", None),
]
NESTED = b'{"key": "\\ud83d\\ude00\\u00e9", "value": {"a": [1, -2.5e3, true, null], "b": {}}}\n'


def _read(kind, data):
    """Return the rows, or the error, whose text must not depend on the parser either."""
    stream = io.StringIO(bytes(data).decode("utf-8", "surrogateescape"), newline="")
    try:
        return list(read_rows(stream, kind, "f", Layout(key_column="key") if len(data) % 3 == 0 else Layout()))
    except UsageError as error:
        return str(error)


def _target(kind, bulk_path, more=b""):
    def by_row(data):
        with patch(f"nokv.backup.transfer.{bulk_path}", lambda *_arguments, **_options: None):
            return _read(kind, data)

    stream = io.StringIO()
    write_rows(ROWS, stream, kind, expiring=True)
    return Target([stream.getvalue().encode() + more], partial(_read, kind), (0.5, 10, 320), by_row)


def imported_csv():
    return _target("csv", "csv_rows._csv_in_bulk")


def imported_json():
    return _target("jsonl", "json_rows._json_in_bulk", NESTED)

"""The compiled code that prints and parses whole pages agrees with the plain code for one row, on awkward data."""

import base64
import csv
import io
import json
import random

import pytest

from nokv._ext.text.pages import paged, split_cells
from nokv._ext.text.printing import literal_lines
from nokv.api.literal import format_literal, parse_literal
from nokv.backup.transfer import csv_rows, json_rows, reading
from nokv.backup.transfer.rows import CellEncoder, Layout, read_rows, write_rows
from nokv.errors import Corruption, UsageError

LATE = 1 << 45
PIECES = [
    *"ab01 ,;\t|\"'\\=+-@#$>[]{}/\n\r\0\b\f\x1b\x7f\x85é＝\ufeff\u2028😀٣",
    *("0x", "hex:", "b64:", "text:", "YQ==", "1.9E+12", "E+12", "\r\n", "word", "a longer text"),
]
SEEDS = range(5)


def text(rng):
    return "".join(rng.choices(PIECES, k=rng.choice([0, 1, 1, 2, 2, 3, 4, 8])))


def awkward_rows(seed):
    rng = random.Random(seed)

    def cell():
        return text(rng).encode() + rng.choice([b""] * 20 + [b"\xff", b"\xed\xa0\x80", b"\xc3"])

    return [(cell(), cell(), rng.choice([None, LATE])) for _ in range(1100)]


# -- printing ---------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("seed", SEEDS)
def test_a_page_of_literals_has_the_literal_of_each_cell(seed):
    pairs = [(key, value) for key, value, _ in awkward_rows(seed)]
    expected = "".join(f"{format_literal(key)}  {format_literal(value)}\n" for key, value in pairs)
    assert literal_lines(pairs, format_literal, keys_only=False) == expected
    lines = literal_lines(pairs, format_literal, keys_only=True).splitlines()
    assert list(map(parse_literal, lines)) == [key for key, _ in pairs]


@pytest.mark.parametrize("seed", SEEDS)
def test_json_is_written_as_python_writes_it(seed):
    def field(cell):
        try:
            return cell.decode()
        except UnicodeDecodeError:
            return {"b64": base64.b64encode(cell).decode()}

    rows, stream = awkward_rows(seed), io.StringIO()
    write_rows(rows, stream, "json")
    objects = [{"key": field(k), "value": field(v), **({"expires_at_ms": at} if at else {})} for k, v, at in rows]
    assert stream.getvalue() == "[\n" + ",\n".join(json.dumps(o, ensure_ascii=False) for o in objects) + "\n]\n"


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("verbatim", [False, True])
@pytest.mark.parametrize(("kind", "separator"), [("csv", ","), ("tsv", "\t")])
def test_csv_is_written_as_python_writes_each_encoded_cell(seed, verbatim, kind, separator):
    rows, expected, model = awkward_rows(seed), io.StringIO(), CellEncoder(verbatim=verbatim)
    for key, value, expiry in rows:
        cells = [model.cell(key, kind, False) or model.empty_key(), model.cell(value, kind, False), str(expiry or "")]
        quoting = csv.QUOTE_ALL if "\r" in "".join(cells) else csv.QUOTE_MINIMAL
        csv.writer(expected, lineterminator="\n", delimiter=separator, quoting=quoting).writerow(cells)
    stream, encoder = io.StringIO(), CellEncoder(verbatim=verbatim)
    write_rows(rows, stream, kind, expiring=True, encoder=encoder)
    assert stream.getvalue().partition("\n")[2] == expected.getvalue()
    assert vars(encoder) == vars(model)


def test_the_rows_before_damage_are_still_given():
    def rows():
        yield from [(b"a", b"1"), (b"b", b"2" * 9), (b"c", b"3")]
        raise Corruption("damaged")

    pages = paged(rows(), 5, 10)
    assert [len(next(pages)), len(next(pages))] == [2, 1]
    with pytest.raises(Corruption):
        next(pages)


@pytest.mark.parametrize("offsets", [[0, 4], [2, 1], [-1, 1]])
def test_an_offset_outside_its_array_is_refused(offsets):
    packed = b"".join(offset.to_bytes(4, "little", signed=True) for offset in offsets)
    with pytest.raises(ValueError, match="outside"):
        split_cells(memoryview(packed).cast("i"), memoryview(b"abc"))


# -- parsing ----------------------------------------------------------------------------------------------------------
def damaged(rng, file):
    """Return the text of a file, sometimes with a piece more or a character less."""
    at = rng.randrange(len(file) + 1)
    return rng.choice([file, file, file[:at] + rng.choice([*PIECES, "\udcff"]) + file[at:], file[:at] + file[at + 1 :]])


def key_options(rng):
    columns = rng.choice([(), (), ("key",), ("key",), ("key:int",), ("key", "value"), ("value:float",)])
    return {"key_column": columns, "number_rows": rng.random() < 0.2}


def csv_file(rng):
    def cell():
        content = rng.choice([text(rng), text(rng), "7", " -07 ", "x", "text:=", "b64:/w==", ""])
        quoted = '"' + content.replace('"', '""') + '"'
        return quoted if rng.random() < 0.2 or any(c in content for c in ',;\t\n\r"') else content

    separator, ending = rng.choice([",", ",", ";", "\t", ", "]), rng.choice(["\n", "\r\n", "\r", "\n\n"])
    expiry = rng.random() < 0.3
    lines = [["key", "value", *["expires_at_ms"] * expiry]]
    lines += [[cell(), cell(), *[rng.choice(["", str(LATE), " "])] * expiry] for _ in range(rng.randrange(5))]
    header, *rows = map(separator.join, lines)
    layout = Layout(verbatim=rng.random() < 0.2, quoted=rng.random() < 0.5, **key_options(rng))
    return header + ending + damaged(rng, ending.join(rows) + rng.choice(["", ending])), "csv", layout


def json_file(rng):
    others = '7 -0 1.50 1e400 true null NaN [] [1,{"a":\t2}] {"a":1,"a":2} {"b64":"/w=="} "\\ud83d" "\\/\\u00E9"'

    def value():
        string = json.dumps(text(rng), ensure_ascii=rng.random() < 0.5)
        return string if rng.random() < 0.7 else rng.choice(others.split(" "))

    def row():
        fields = [f'"key": {value()}', f'"value":{value()}']
        fields += rng.choice([[]] * 9 + [[f'"expires_at_ms": {LATE}'], ['"ttl": 5'], ['"k\\u0065y": "a"']])
        return "{" + " , ".join(rng.sample(fields, len(fields))) + "}"

    rows, layout = [row() for _ in range(rng.randrange(4))], Layout(**key_options(rng))
    if rng.random() < 0.3:
        return damaged(rng, "[" + ",\n".join(rows).replace("\t", "\n") + "]"), "json", layout
    return damaged(rng, rng.choice(["\n", " \r\n", "\r", "\n \n"]).join(rows)), "jsonl", layout


def outcome(file, kind, layout):
    try:
        return list(read_rows(io.StringIO(file, newline=""), kind, "f", layout))
    except UsageError as error:
        return str(error), error.hint


@pytest.mark.sample(2)
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(
    ("make", "module", "name"), [(csv_file, csv_rows, "_csv_in_bulk"), (json_file, json_rows, "_json_in_bulk")]
)
def test_a_file_gives_the_same_rows_or_error_in_bulk_as_by_row(monkeypatch, seed, make, module, name):
    rng = random.Random(seed)
    in_bulk, accepted = getattr(module, name), []

    def counted(*arguments, **options):
        result = in_bulk(*arguments, **options)
        accepted.extend(result[0] if result else ())
        return result

    for _ in range(400):
        case = make(rng)
        monkeypatch.setattr(reading, "BATCH_CHARACTERS", rng.choice([10, 1 << 17, 1 << 17]))
        monkeypatch.setattr(module, name, lambda *_arguments, **_options: None)
        by_row = outcome(*case)
        monkeypatch.setattr(module, name, counted)
        assert outcome(*case) == by_row, case
    assert len(accepted) > 50, "most files must not be declined"

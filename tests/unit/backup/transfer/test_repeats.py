"""An import says how many of its rows replaced earlier ones."""

import gzip
import json
import random
import tracemalloc
from collections import Counter
from contextlib import closing

import pytest

from nokv._ext.text.keyset import LEVELS, KeySet
from nokv.backup.transfer import repeats
from nokv.backup.transfer.repeats import RepeatedKeys
from tests.e2e.helpers.commands import call, ok

ROWS = [("a", "1"), ("twice", "2"), ("b", "3"), ("twice", "4"), ("twice", "5")]
FILES = {
    "rows.csv": ("key,value\n" + "".join(f"{k},{v}\n" for k, v in ROWS), []),
    "rows.tsv": ("key\tvalue\n" + "".join(f"{k}\t{v}\n" for k, v in ROWS), []),
    "rows.jsonl.gz": ("".join(json.dumps({"key": k, "value": v}) + "\n" for k, v in ROWS), []),
    "table.csv": ("id,price\n" + "".join(f"{k},{v}\n" for k, v in ROWS), ["--key-column", "id"]),
    "table.jsonl": ("".join(json.dumps({"id": k, "price": v}) + "\n" for k, v in ROWS), ["--key-column", "id"]),
}


@pytest.mark.parametrize("name", FILES)
@pytest.mark.parametrize("more", [[], ["--dry-run"]])
def test_the_result_counts_replaced_rows(tmp_path, name, more):
    text, options = FILES[name]
    (tmp_path / name).write_bytes(gzip.compress(text.encode()) if name.endswith(".gz") else text.encode())
    words = ["import", tmp_path / name, "--workdir", tmp_path / "db", *options, *more]
    assert "several rows have the key twice" in call(*words).stderr
    words.append("--keep-last")
    assert "2 rows" in (said := ok(*words)) and "such as twice, which leaves 3 keys" in said
    result = json.loads(ok(*words, "--json"))
    assert (result["rows"], result["keys"], result["repeated"]) == (5, 3, 2) and "twice" in str(result["repeated_key"])


@pytest.mark.sample(10)
@pytest.mark.parametrize("seed", range(30))
def test_the_count_is_exact_however_far_apart_the_rows_are(monkeypatch, seed):
    rng = random.Random(seed)
    monkeypatch.setattr(repeats, "MEMORY_BYTES_MAX", rng.choice([1, 1000, 10**6]))
    keys = [b"%d" % n if n else b"" for n in rng.sample(range(400), 300)]
    keys += rng.choices(keys, k=rng.choice([0, 1, 200]))
    rng.choice([list.sort, rng.shuffle])(keys)
    with closing(RepeatedKeys()) as found:
        for start in range(0, len(keys), 7):
            found.add(keys[start : start + 7])
        found.finish()
    assert found.count == len(keys) - 300
    assert Counter(keys)[found.example] > 1 if found.count else found.example is None


@pytest.mark.parametrize(("bytes_max", "example"), [(10**6, b"7"), (1, b"3")])
def test_the_example_is_the_first_repeat_among_recent_keys_or_else_the_least(monkeypatch, bytes_max, example):
    monkeypatch.setattr(repeats, "MEMORY_BYTES_MAX", bytes_max)
    with closing(RepeatedKeys()) as found:
        found.add([b"%d" % n for n in range(10)])
        found.add([b"7", b"3", b"9"])
        found.finish()
    assert (found.count, found.example) == (3, example)


@pytest.mark.parametrize("level", range(LEVELS))
def test_a_set_that_has_grown_keeps_its_keys_through_a_split(level):
    keys = [b"%d," % n * (1 + n % 5) for n in range(5000)] + [b"", bytes(70_000)]
    first, second = KeySet(), KeySet()
    for start in range(0, len(keys), 500):
        assert first.add(keys[start : start + 500]) == ([], [])
    assert (len(first), first.key_bytes) == (len(keys), sum(map(len, keys)))
    parts = first.split(level)
    assert max(map(len, parts)) < 75_000 and not any(map(second.add_records, parts))
    assert second.add([*keys, b"new", b"new"]) == (keys, [b"new"])
    with pytest.raises(ValueError, match="cut off"):
        second.add_records(max(parts)[:-1])


@pytest.mark.long(ci=True)
def test_memory_does_not_follow_the_number_of_keys(monkeypatch):
    monkeypatch.setattr(repeats, "MEMORY_BYTES_MAX", 1 << 20)
    tracemalloc.start()
    try:
        with closing(RepeatedKeys()) as found:
            for start in range(0, 20_000, 100):
                found.add([b"%1000d" % (n * 7919 % 19_999) for n in range(start, start + 100)])
            found.finish()
        assert found.count == 1 and tracemalloc.get_traced_memory()[1] < 5 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("options", [["x.csv", "--column-family", "a"], ["--from-leveldb", "old", "--format", "csv"]])
def test_an_option_that_would_be_ignored_is_refused(tmp_path, monkeypatch, options):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "x.csv").write_text("key,value\n")
    assert call("import", *options, "--workdir", "db").returncode == 2

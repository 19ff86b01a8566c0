"""The steps that `region recover --recreate-empty` prints copy only lost keys, because an import overwrites values."""

import pytest

import nokv
from nokv.api.hints import Target
from nokv.cli.losses import fill_steps
from nokv.cluster.keyspace import family_prefix
from tests.e2e.helpers.commands import ok


def raw(family_id: int, key: bytes = b"") -> bytes:
    return family_prefix(family_id) + key


@pytest.mark.parametrize(
    ("emptied", "exports"),
    [
        ((b"a", b"m"), []),
        ((raw(256, b"f"), raw(256, b"m")), [("the id 256 ", "--start f --end m")]),
        ((raw(256), raw(257)), [("the id 256 ", "")]),
        ((raw(256)[:-1], raw(256, b"m")), [("the id 256 ", "--end m")]),
        ((raw(256, b"f"), b""), [("the id 256 ", "--start f"), ("of 257 or more", "")]),
        (
            (raw(16, b"f"), raw(258, b"m")),
            [("the id 16 ", "--start f"), ("from 17 to 257", ""), ("the id 258 ", "--end m")],
        ),
        # With the catalog, the families that were created in the cluster are lost as a whole.
        ((b"", raw(16, b"m")), [("the id 16 ", "--end m"), ("created in the cluster", "")]),
        ((b"", raw(256, b"m")), [("from 16 to 255", ""), ("created in the cluster", "")]),
    ],
)
def test_a_family_is_filled_only_within_the_lost_range(emptied, exports) -> None:
    steps = fill_steps([emptied], Target("127.0.0.1:2379"))
    found = [step for step in steps if step.words[0] == "export" and "NAME" in step.words]
    assert len(found) == len(exports)
    for step, (families, bounds) in zip(found, exports, strict=True):
        assert families in step.condition
        assert " ".join(step.words[step.words.index("NAME") + 1 :]) == bounds


def test_the_export_of_plain_keys_runs_as_it_is_printed(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    with nokv.open("restored") as db:
        db.put_many(dict.fromkeys([b"0", b"@ada", b"two", b"two words"], b"plain"))
        db.family("other", create=True).put(b"@bob", b"1")
    _restore, export, _import = fill_steps([(b"@a", b"two words")], Target("127.0.0.1:2379"))
    ok(*export.words)
    ok("import", "lost-1.jsonl", "--db", "filled")
    assert ok("keys", "--db", "filled").split() == ['"@ada"', "two"]

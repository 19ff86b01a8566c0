"""The summary of a run lists every stage in order with its outcome, even when a stage fails."""

import hashlib
import json
from pathlib import Path

import pytest

from nokv.backup.transfer.digest import ContentDigest
from nokv.cli.summary import write_summary
from nokv.local.promote.summary import Summary


def test_summary(tmp_path: Path) -> None:
    summary = Summary("a run")
    with summary.stage("one", "first") as details:
        details.update(keys=3, listed=[1, 2])
    summary.facts["digests"] = {"store-1": {"digest": "d", "keys": 3, "bytes": 9, "applied_index": 7}}
    summary.facts["membership_after"] = [{"store_id": 1, "peer_id": 101, "role": "voter"}]
    with pytest.raises(KeyboardInterrupt), summary.stage("two", "second"):
        raise KeyboardInterrupt
    write_summary(summary, tmp_path / "out")
    found = json.loads((tmp_path / "out" / "summary.json").read_text())
    assert not found["ok"]
    assert found["error"] == "two: KeyboardInterrupt"
    assert [(s["name"], s["ok"]) for s in found["stages"]] == [("one", True), ("two", False)]
    assert found["stages"][0]["details"]["keys"] == 3
    assert all(stage["duration_s"] >= 0 for stage in found["stages"])
    text = (tmp_path / "out" / "summary.txt").read_text()
    assert "FAILED: two: KeyboardInterrupt" in text
    assert "1:101 voter" in text
    assert sorted(p.name for p in (tmp_path / "out").iterdir()) == ["summary.json", "summary.txt"]


def test_a_resumed_run_continues_the_stages_and_the_time(tmp_path: Path) -> None:
    now = [0.0]
    first = Summary("a run", monotonic=lambda: now[0])
    first.facts.update(workdir="data", digest_before="d")
    with first.stage("one", "first"):
        now[0] += 5
    write_summary(first, tmp_path)
    with pytest.raises(KeyboardInterrupt), first.stage("two", "second"):
        now[0] += 60
        raise KeyboardInterrupt
    earlier = first.achieved()

    now[0] += 1000
    second = Summary("a run", monotonic=lambda: now[0])
    second.is_repeated = True
    second.resume(earlier)
    with second.stage("two", "second"):
        now[0] += 2
    assert write_summary(second, tmp_path)
    found = json.loads((tmp_path / "summary.json").read_text())
    assert [stage["name"] for stage in found["stages"]] == ["one", "resume", "two"]
    assert (found["ok"], found["duration_s"], found["started_at"]) == (True, 67, earlier["started_at"])


def test_the_content_digest_is_that_of_the_format_page() -> None:
    pairs = [(b"a", b"1"), (b"bb", b"")]
    expected = hashlib.sha256(b"\0\0\0\1a\0\0\0\0011\0\0\0\2bb\0\0\0\0").hexdigest()
    seen = ContentDigest()
    seen.add(pairs)
    assert seen.digest == f"sha256:{expected}"
    assert (seen.keys, seen.bytes) == (2, 4)
    assert list(ContentDigest().through(pairs)) == pairs

"""`nokv root log` folds routine events."""

import json

from nokv.cli.commands.cluster import root
from tests.e2e.helpers.commands import ok

KINDS = ["lease-granted", "lease-renewed", "allocator-fenced", "lease-renewed", "store-joined", "lease-renewed"]


def test_routine_events_are_folded_unless_they_are_asked_for(monkeypatch):
    events = [{"token": {"revision": number}, "kind": kind} for number, kind in enumerate(KINDS, 1)]

    async def root_events(*_, **__):
        return events

    monkeypatch.setattr(root, "root_events", root_events)
    log = ("root", "log", "--addr", "127.0.0.1:1")
    lines = ok(*log).splitlines()
    assert [line.split()[:2] for line in lines] == [["1", KINDS[0]], ["2", "..."], ["5", KINDS[4]], ["6", KINDS[5]]]
    assert "2 lease-renewed, 1 allocator-fenced, to revision 4" in lines[1]
    assert len(ok(*log, "--all").splitlines()) == len(json.loads(ok(*log, "--json"))["rows"]) == 6
    assert ok(*log, "--kind", "renewed").count("lease-renewed") == 3

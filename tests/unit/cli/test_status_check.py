"""`nokv status --check` fails unless the cluster and its backups are healthy."""

import json
from pathlib import Path

import pytest

import nokv
from nokv.admin.maintenance import views
from tests.e2e.helpers.commands import call, ok


def answer(monkeypatch: pytest.MonkeyPatch, problems: list[str]) -> None:
    lists = {name: [] for name in ("warnings", "next", "meta_roots", "stores", "regions", "operations")}
    overview = {"healthy": not problems, "problems": problems, "root_leader": None, "lease_holder": "c", **lists}

    async def cluster(*_: object, **__: object) -> object:
        return dict(overview)

    monkeypatch.setattr(views, "cluster", cluster)


@pytest.mark.parametrize("command", [("status",), ("cluster", "status")])
@pytest.mark.parametrize("problems", [[], ["region 1 has no majority"]])
def test_only_the_option_turns_a_problem_into_a_failure(monkeypatch, command, problems) -> None:
    answer(monkeypatch, problems)
    assert call(*command, "--db=127.0.0.1:9").returncode == 0
    checked = call(*command, "--db=127.0.0.1:9", "--check")
    assert checked.returncode == len(problems) and checked.stdout.startswith("PROBLEM" if problems else "healthy")


def test_a_cluster_whose_backups_are_missing_is_not_healthy(monkeypatch, tmp_path: Path) -> None:
    answer(monkeypatch, [])
    checked = call("status", "--db=127.0.0.1:9", "--backups", tmp_path / "unmounted", "--check")
    assert checked.returncode == 1 and checked.stdout.startswith("PROBLEM") and "healthy" not in checked.stdout


def test_the_backups_of_a_directory_are_checked_too(tmp_path: Path) -> None:
    nokv.open(tmp_path / "data").close()
    status = ("status", "--db", tmp_path / "data", "--backups", tmp_path / "backups", "--check", "--json")
    assert call(*status).returncode == 1
    ok("backup", "create", tmp_path / "backups", "--db", tmp_path / "data")
    assert json.loads(ok(*status))["healthy"]

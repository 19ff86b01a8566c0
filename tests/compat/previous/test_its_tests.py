"""The previous release's own tests of public interfaces pass on this checkout.

The tests, their data and the manual whose examples they run come from git, so a change cannot adjust them. Files
that have not changed since are left out, because they would run twice.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.compat.previous import corrected
from tests.compat.previous.repeats import is_unchanged
from tests.support.releases import PREVIOUS, ROOT, extract

# The files that use the product mainly as a program or an operator does. Their long tests are left out.
PUBLIC = {
    "library": """
        unit/aio/test_db.py unit/api/test_keys.py unit/api/test_python_data.py unit/api/test_round_trip.py
        unit/api/test_reference.py::test_an_example unit/compat/test_mapping.py unit/compat/test_plyvel.py
        unit/engine/test_absent.py unit/engine/test_backups.py unit/engine/test_contract.py
        unit/engine/test_current_directory.py unit/engine/test_iterator.py unit/engine/test_key_versions.py
        unit/engine/test_mapping.py unit/engine/test_scan.py unit/engine/test_transaction.py unit/engine/test_ttl.py
        unit/engine/test_typed.py shared/test_methods.py shared/test_watch.py
        cache/test_cache.py cache/test_diskcache.py cache/test_types.py e2e/test_readme.py
        cache/test_arguments.py unit/api/test_declared_data.py unit/aio/test_iterator.py unit/aio/test_watch.py
    """,
    "commands": """
        unit/cli/test_files.py unit/cli/test_foreign.py unit/cli/test_keys.py unit/cli/test_main.py
        unit/cli/test_transfer.py unit/transfer/test_parquet_types.py unit/transfer/test_tables.py
        unit/shell/test_script.py unit/shell/test_scripts.py unit/backup/test_backup.py shared/test_commands.py
        unit/cli/test_du.py unit/shell/test_families.py unit/transfer/test_ordinary_tables.py
        unit/shell/test_corrections.py unit/shell/test_one_meaning.py
    """,
    "servers": """
        e2e/test_same_programs.py unit/etcd/test_differential.py
        redis_gateway/test_back_ends.py redis_gateway/test_server.py
        redis_gateway/test_logins.py grpc_api/test_data_service.py grpc_api/test_store_calls.py
    """,
}

# Tests in those files whose subject is not a public interface, and what they depend on instead.
NOT_PUBLIC: dict[str, str] = {
    "redis_gateway/test_server.py::test_the_manual_and_the_printed_list_name_every_command": "the text of the manual",
    "grpc_api/test_data_service.py::test_watches_are_limited_and_scans_wait_for_their_turn": "a connection's limit",
}

# Private modules and constants that those tests name, mostly as knobs, and their present names.
MOVED = {
    "beyond_json.py": "record_state.py",
    "client.cluster.": "client.cluster_backend.",
    "client.transport.HEDGE_S": "client.routing.coordinators.HEDGE_S",
    "client.txn.timestamps.": "client.txn.oracle.",
    "engine.background.parts.": "engine.parts.",
    "engine.tree.live_sample.": "engine.live_sample.",
    "engine.tree.values.": "engine.compaction.values.",
    "engine.write.bulk_load.": "engine.background.bulk_load.",
}

# The option --deselect would also drop each test whose name merely begins with a listed one.
PLUGIN = """
def pytest_collection_modifyitems(items):
    def is_listed(item):
        name = item.nodeid.removeprefix("tests/")
        return name in LISTED or name.partition("[")[0] in LISTED

    items[:] = [item for item in items if not is_listed(item)]
"""


@pytest.mark.e2e
@pytest.mark.long(ci=True)
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("part", PUBLIC)
def test_the_tests_of_the_previous_release_pass(part: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    extract(PREVIOUS, tmp_path)
    for package in ("nokv", "shell"):
        shutil.rmtree(tmp_path / package)
        (tmp_path / package).symlink_to(ROOT / package)
    for file in (tmp_path / "tests").rglob("*.py"):
        for former, present in MOVED.items():
            if former in (text := file.read_text()):
                file.write_text(text.replace(former, present))
    (tmp_path / "left_out.py").write_text(f"LISTED = {[*corrected.TESTS, *NOT_PUBLIC]!r}\n{PLUGIN}")

    plugins = ["asyncio", "timeout", "hypothesispytest", "nokv.local.pytest_plugin", "left_out"]
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", *(f"-p{name}" for name in plugins)]
    command += ["-m", "not long", "--tb=short", "--timeout=900", "--costs", "-o", "tmp_path_retention_policy=failed"]
    if request.config.getoption("strict_skips"):
        command.append("--strict-skips")
    tests = [f"tests/{name}" for name in PUBLIC[part].split()]
    changed = [test for test in tests if not is_unchanged(test.partition("::")[0], tmp_path, ROOT)]
    command += changed or tests[:1]  # Without any file, pytest would run all of them.
    variables = {name: value for name, value in os.environ.items() if not name.startswith(("NOKV_", "PYTEST_"))}
    if subprocess.run(command, cwd=tmp_path, env=variables, check=False).returncode:
        pytest.fail(f"tests of {PREVIOUS} fail; run pytest in {tmp_path} to repeat one", pytrace=False)


@pytest.mark.parametrize("changed", ["test_it.py", "conftest.py", "helper.py", "model.py", "unused.py"])
def test_a_file_is_a_repeat_only_if_its_helpers_are_unchanged(changed: str, tmp_path: Path) -> None:
    sources = {"test_it.py": "from tests import helper", "helper.py": "from tests.model import Model", "model.py": ""}
    for tree in ("old", "new"):
        (tmp_path / tree / "tests").mkdir(parents=True)
        for name in (*sources, changed):
            (tmp_path / tree / "tests" / name).write_text(sources.get(name, ""))
    (tmp_path / "new/tests" / changed).write_text("pass")
    assert is_unchanged("tests/test_it.py", tmp_path / "old", tmp_path / "new") == (changed == "unused.py")

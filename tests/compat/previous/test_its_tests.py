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

# The files that use the product mainly as a program or an operator does, by their paths in that release.
# Their long tests are left out.
PUBLIC = {
    "library": """
        unit/aio/test_cancellation.py unit/aio/test_db.py unit/aio/test_iterator.py unit/aio/test_watch.py
        unit/api/test_declared_data.py unit/api/test_keys.py unit/api/test_python_data.py
        unit/api/test_reference.py::test_an_example unit/api/test_round_trip.py unit/api/test_ttl_units.py
        unit/cache/test_arguments.py unit/cache/test_cache.py unit/cache/test_diskcache.py unit/cache/test_types.py
        unit/compat/test_mapping.py unit/compat/test_plyvel.py
        unit/engine/test_absent.py unit/engine/test_backups.py unit/engine/test_contract.py
        unit/engine/test_current_directory.py unit/engine/test_iterator.py unit/engine/test_key_versions.py
        unit/engine/test_mapping.py unit/engine/test_scan.py unit/engine/test_transaction.py unit/engine/test_ttl.py
        unit/engine/test_typed.py unit/engine/shared/test_methods.py unit/engine/shared/test_watch.py
        e2e/test_readme.py
    """,
    "commands": """
        unit/cli/test_du.py unit/cli/test_files.py unit/cli/test_foreign.py unit/cli/test_keys.py unit/cli/test_main.py
        unit/cli/test_transfer.py unit/transfer/test_ordinary_tables.py unit/transfer/test_parquet_types.py
        unit/transfer/test_tables.py unit/backup/test_backup.py unit/engine/shared/test_commands.py
        unit/shell/test_connections.py unit/shell/test_corrections.py unit/shell/test_families.py
        unit/shell/test_one_meaning.py unit/shell/test_script.py unit/shell/test_scripts.py
    """,
    "servers": """
        e2e/test_same_programs.py unit/etcd/test_differential.py unit/redis/test_logins.py
        e2e/redis_gateway/test_back_ends.py e2e/redis_gateway/test_server.py
        e2e/grpc_api/test_data_service.py e2e/grpc_api/test_store_calls.py
    """,
}

# Tests in those files whose subject is not a public interface, and what they depend on instead.
NOT_PUBLIC: dict[str, str] = {
    "e2e/redis_gateway/test_server.py::test_the_manual_and_the_printed_list_name_every_command": "the manual's text",
    "unit/aio/test_cancellation.py::test_every_coroutine_method_has_a_case": "that no method is added",
    "unit/cli/test_keys.py::test_help_lists_each_command_once_under_a_heading": "the layout of the help",
}

# Private modules, constants and files that those tests name, and their present names. A documented one never moves.
MOVED: dict[str, str] = {
    "before.stamp, after.stamp": "before.access_time, after.access_time",
    "._member.holder": "._member.maintainer",
    "expected_stamp": "expected_token",
    "present_stamp": "present_token",
    'setattr(rows, "BATCH_CHARACTERS"': 'setattr("nokv.transfer.reading.BATCH_CHARACTERS"',
    'setattr(rows, "LONG_LINE_CHARACTERS"': 'setattr("nokv.transfer.reading.LONG_LINE_CHARACTERS"',
}

# The option --deselect would also drop each test whose name merely begins with a listed one.
PLUGIN = """
def pytest_collection_modifyitems(items):
    def is_listed(item):
        name = item.nodeid.removeprefix("tests/")
        return name in LISTED or name.partition("[")[0] in LISTED

    items[:] = [item for item in items if not is_listed(item)]
"""


def prepare(folder: Path) -> None:
    """Write the release's files into a folder, with the checkout's product and the knobs that describe it."""
    extract(PREVIOUS, folder)
    for file in (*folder.glob("tests/**/*.py"), *folder.glob("bench/**/*.py")):
        text = file.read_text()
        for former, present in MOVED.items():
            text = text.replace(former, present)
        file.write_text(text)
    for package in ("nokv", "shell", "tests/support/knobs"):
        shutil.rmtree(folder / package)
        (folder / package).symlink_to(ROOT / package)
    (folder / "left_out.py").write_text(f"LISTED = {[*corrected.TESTS, *NOT_PUBLIC]!r}\n{PLUGIN}")


@pytest.mark.e2e
@pytest.mark.long(ci=True)
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("part", PUBLIC)
def test_the_tests_of_the_previous_release_pass(part: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    prepare(tmp_path)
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


@pytest.mark.parametrize(
    ("text", "is_repeat"),
    [
        ('"""Other words."""\nfrom nokv.there import f\nassert f() == 1  # a comment', True),
        ("from nokv.here import f\nassert f() == 2", False),
        ("from nokv.here import f\nf() == 1", False),
    ],
)
def test_a_moved_file_is_a_repeat_if_its_code_is_the_same(text: str, is_repeat: bool, tmp_path: Path) -> None:
    sources = {"old/tests/test_it.py": "from nokv.here import f\nassert f() == 1", "new/tests/unit/test_it.py": text}
    for name, source in sources.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(source)
    assert is_unchanged("tests/test_it.py", tmp_path / "old", tmp_path / "new") == is_repeat
    with pytest.raises(FileNotFoundError):  # A wrong path in PUBLIC must not pass for a repeat.
        is_unchanged("tests/unit/test_it.py", tmp_path / "old", tmp_path / "new")

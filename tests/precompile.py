"""A pytest plugin with which the workers of a parallel run divide the compilation of the Python files.

Each worker collects all tests. In a fresh checkout each would therefore compile every file and rewrite its assertions,
which takes longer than the rest of the collection. Pytest has no public way to fill its cache, so only the commands
that use the pinned pytest load this plugin (`-p tests.precompile`).

With fixed seeds, the plugin also keeps Hypothesis from parsing every module of the project for constants. That takes
each worker several seconds, and would make the examples depend on unrelated code.
"""

import compileall
from pathlib import Path

import pytest
from _pytest.assertion import rewrite
from hypothesis.internal.conjecture import providers

from tests.counts import SIZE


def pytest_configure() -> None:
    if SIZE == "few":
        providers.is_local_module_file = lambda _path: False


@pytest.hookimpl(tryfirst=True)
def pytest_collection(session: pytest.Session) -> None:
    config = session.config
    if not hasattr(config, "workerinput"):
        return
    number, workers = int(config.workerinput["workerid"].removeprefix("gw")), config.workerinput["workercount"]
    for path in sorted((config.rootpath / "nokv").rglob("*.py"))[number::workers]:
        compileall.compile_file(path, quiet=2)
    for path in _test_files(config)[number::workers]:
        _rewrite(path, config)


def _test_files(config: pytest.Config) -> list[Path]:
    folders = [config.invocation_params.dir / argument for argument in config.args]
    return sorted(path for folder in folders if folder.is_dir() for path in folder.rglob("test_*.py"))


def _rewrite(path: Path, config: pytest.Config) -> None:
    cached = rewrite.get_cache_dir(path) / (path.stem + rewrite.PYC_TAIL)
    if cached.exists() or not rewrite.try_makedirs(cached.parent):
        return  # Pytest itself replaces a file that is out of date.
    try:
        source_hash, code = rewrite._rewrite_test(path, config)
    except SyntaxError:
        return  # The collection reports it.
    rewrite._write_pyc(config.stash[rewrite.assertstate_key], code, source_hash, cached)

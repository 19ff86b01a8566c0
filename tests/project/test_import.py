"""Start-up cost, checked by which modules are loaded instead of by timing."""

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

from tests.unit.client.fake_cluster import FakeCluster

ROOT = Path(__file__).resolve().parents[2]


def _run(code: str) -> str:
    environment = {"PYTHONPATH": f"{ROOT}:{ROOT / 'shell'}", "PATH": "/usr/bin:/bin"}
    done = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def test_import_is_light() -> None:
    loaded = _run(
        "import sys; import nokv;"
        "print(*sorted({m.split('.')[0] for m in sys.modules} & {'grpc', 'asyncio', 'zstandard', 'google', 'click'}))"
    )
    assert loaded == ""


HEAVY = {
    "asyncio", "concurrent", "cryptography", "google", "grpc", "http", "msgspec", "multiprocessing",
    "prometheus_client", "prompt_toolkit", "pygments", "rich", "socket", "ssl", "structlog", "subprocess", "zstandard",
}  # fmt: skip
KEY_NOTATION = {"cluster", "cluster.keyspace", "cluster.keytext"}


def _loaded(*arguments: str, environment: str = "") -> tuple[set[str], set[str]]:
    """Run one command, and return the top-level modules and the parts of nokv and of nokv.cluster that it loaded."""
    names = _run(
        f"import os, sys, io; {environment}\n"
        "from nokv.cli.main import run\n"
        "out, sys.stdout = sys.stdout, io.TextIOWrapper(io.BytesIO())\n"
        "try:\n"
        f"    code = run({list(arguments)!r})\n"
        "except SystemExit as stop: code = stop.code\n"  # completion exits this way
        "sys.stdout = out; assert code == 0, code; print(*sys.modules)"
    ).split()
    parts = {name.split(".")[1] for name in names if name.startswith("nokv.")}
    parts |= {f"cluster.{name.split('.')[2]}" for name in names if name.startswith("nokv.cluster.")}
    return {name.split(".")[0] for name in names}, parts


def test_import_loads_the_errors_and_no_more() -> None:
    assert (
        _run("import sys, nokv; print(*sorted(m for m in sys.modules if m.startswith('nokv.')))")
        == "nokv._version nokv.errors"
    )
    complete = "set(nokv.__all__) <= set(dir(nokv)) and all(hasattr(nokv, name) for name in nokv.__all__)"
    assert _run(f"import nokv; print({complete})") == "True"


@pytest.mark.parametrize("call", ["open", "Cache"])
def test_opening_loads_no_costly_module_that_it_can_do_without(tmp_path: Path, call: str) -> None:
    """Records are NamedTuples, in modules that evaluate their annotations: `typing` would compile each string."""
    loaded = _run(
        "import gc, sys, typing; before = set(sys.modules); import nokv;"
        f"nokv.{call}({str(tmp_path / 'db')!r}).close();"
        "assert not [each for each in gc.get_objects() if type(each).__name__ == 'ForwardRef'];"
        "print(*set(sys.modules) - before)"
    )
    unneeded = {"copy", "dataclasses", "hashlib", "inspect", "logging", "pickle", "random", "tempfile"}
    unneeded |= {"nokv.engine.tools", "nokv.engine.watch", "nokv.aio", "nokv.api.typed"}
    unneeded |= {"json", "nokv.engine.shared"} if call == "open" else {"nokv.engine.parts"}
    assert not set(loaded.split()) & (HEAVY | unneeded)


@pytest.mark.parametrize(
    "program",
    ["db = nokv.Cache(path); db['k'] = 1", "db = nokv.open(path, shared=True); db[b'k'] = b'1'"],
    ids=["cache", "shared"],
)
def test_a_short_program_on_a_shared_directory_loads_no_writer_of_tables(memory_path: Path, program: str) -> None:
    for _ in range(2):  # the first run creates the directory
        loaded = _run(
            f"import sys, nokv; path = {str(memory_path / 'db')!r}; {program}; db.close(); print(*sys.modules)"
        )
        writers = {"nokv._ext.sst.tablebuilder", "nokv.engine.compaction.run", "nokv.engine.compaction.survey"}
        assert not writers & set(loaded.split())


def test_an_open_database_flushes_and_compacts_without_importing(tmp_path: Path) -> None:
    """A service may lose access to its modules after the open, by a chroot, a change of user or an upgrade."""
    count = _run(
        f"import sys, nokv; db = nokv.open({str(tmp_path / 'db')!r}); sys.meta_path.clear();"
        "db.put_many((b'%d' % n, b'value %d' % n * 20) for n in range(5000)); db.flush();"
        "db.put(b'large', bytes(100_000)); db.compact(); print(len(db)); db.close()"
    )
    assert count == "5001"


def test_version_help_and_completion_load_no_engine() -> None:
    complete = "os.environ.update(_NOKV_COMPLETE='zsh_complete', COMP_WORDS='nokv clu', COMP_CWORD='1')"
    for arguments, environment in ((["--version"], ""), (["--help"], ""), ([], complete)):
        modules, folders = _loaded(*arguments, environment=environment)
        assert not modules & HEAVY, (arguments, modules & HEAVY)
        assert folders == {"_version", "errors", "cli", "env"}, arguments


def test_get_on_a_directory_loads_the_engine_alone(tmp_path: Path) -> None:
    _run(f"import nokv; db = nokv.open({str(tmp_path / 'db')!r}); db.put(b'k', b'v'); db.close()")
    modules, folders = _loaded("get", "k", "--workdir", str(tmp_path / "db"))
    assert not modules & HEAVY, modules & HEAVY
    assert not modules & {"random", "nokv.backup.transfer", "nokv.engine.server_api"}
    assert folders - KEY_NOTATION == {"_ext", "_version", "api", "backup", "cli", "engine", "env", "errors"}


async def test_one_call_to_a_cluster_loads_the_client_alone() -> None:
    """Loading the modules of operators and servers would double the start-up time of the command."""
    cluster = FakeCluster()
    await cluster.start(1)
    try:
        for arguments in (("put", "k", "v"), ("get", "k"), ("scan",)):
            modules, folders = await asyncio.to_thread(
                _loaded, *arguments, "--coordinator", cluster.coordinator_address
            )
            assert "grpc" not in modules, arguments
            light = {"_ext", "_version", "api", "cli", "engine", "env", "errors"}
            assert folders == light | KEY_NOTATION | {"client", "cluster.timestamps", "pb", "rpc"}, arguments
    finally:
        await cluster.stop()


def test_the_engine_works_without_grpc(tmp_path: Path) -> None:
    assert (
        _run(
            "import sys; sys.modules['grpc'] = None; sys.modules['google.protobuf'] = None\n"
            "import nokv\n"
            f"with nokv.open({str(tmp_path / 'db')!r}) as db:\n"
            "    db.put(b'k', b'v')\n"
            "    print(db.get(b'k').decode())"
        )
        == "v"
    )

"""A bare number as `ttl` warns once, at the caller's line. `ttl_ms` and a timedelta never warn, on any handle."""

import ast
import asyncio
import inspect
import os
import subprocess
import sys
import warnings
from datetime import timedelta
from pathlib import Path

import pytest

import nokv
from nokv.api import ttl
from tests.unit.client.conftest import cluster  # noqa: F401

HOUR_MS = 3_600_000
SPELLINGS = [{"ttl": HOUR_MS}, {"ttl_ms": HOUR_MS}, {"ttl": timedelta(hours=1)}]
WRITES = {
    "put": lambda handle, key, **options: handle.put(key, b"v", **options),
    "put_many": lambda handle, key, **options: handle.put_many({key: b"v"}, **options),
    "setdefault": lambda handle, key, **options: handle.setdefault(key, b"v", **options),
    "put with expect": lambda handle, key, **options: handle.put(key, b"v", expect=0, **options),
    "streamed put_many": lambda handle, key, **options: handle.put_many(iter([(key, b"v")]), atomic=False, **options),
}
OF_TRANSACTIONS = ["put", "put_many", "setdefault"]


async def result_of(call):
    return await call if inspect.isawaitable(call) else call


async def check_writes(handle, names, keys):
    """Write in every spelling, and add the keys to `keys`."""
    for name in names:
        for spelling in SPELLINGS:
            ttl._has_warned = False
            with warnings.catch_warnings(record=True) as caught:
                warnings.simplefilter("always")
                for _ in range(2):
                    keys.append(b"%d" % len(keys))
                    await result_of(WRITES[name](handle, keys[-1], **spelling))
            found = [(one.category, one.filename) for one in caught if "ttl" in str(one.message)]
            assert found == [(DeprecationWarning, __file__)] * (spelling == {"ttl": HOUR_MS}), (handle, name, spelling)
        with pytest.raises(nokv.UsageError, match="twice"):
            await result_of(WRITES[name](handle, b"both", ttl=timedelta(1), ttl_ms=1))


async def check_store(db):
    keys = []
    await check_writes(db, WRITES, keys)
    await check_writes(db.typed(key=bytes, value=bytes), WRITES, keys)
    txn = db.transaction()
    await check_writes(txn, OF_TRANSACTIONS, keys)
    await check_writes(db.typed(key=bytes, value=bytes).within(txn), OF_TRANSACTIONS, keys)
    await result_of(txn.commit())
    for key in keys:
        assert 0.9 * HOUR_MS < await result_of(db.ttl(key)) < 1.1 * HOUR_MS


@pytest.mark.parametrize("shared", [False, pytest.param(True, marks=pytest.mark.long(ci=True))])
async def test_a_directory(memory_path, shared):
    async with nokv.aio.open(memory_path, shared=shared, durability="process") as db:
        await check_store(db)
        await db.clear()
    with nokv.open(memory_path, shared=shared, durability="process") as db:
        await check_store(db)
        await check_writes(db.family("other", create=True), WRITES, [])
        with db.write_batch() as batch:
            await check_writes(batch, ["put"], [])


@pytest.mark.long(ci=True)
async def test_a_cluster(cluster):  # noqa: F811
    def check_blocking_client():
        with nokv.connect(cluster.coordinator_address, timeout_s=60) as db:
            asyncio.run(check_store(db))

    async with nokv.connect_async(cluster.coordinator_address, timeout_s=60) as db:
        await check_store(db)
        await db.clear()
    await asyncio.to_thread(check_blocking_client)


def test_the_warning_names_the_unit_the_remedies_and_the_line_that_runs_a_task(memory_path):
    async def main():
        async with nokv.aio.open(memory_path) as db:
            await asyncio.gather(db.put(b"k", b"v", ttl=3600))

    ttl._has_warned = False
    with pytest.warns(DeprecationWarning, match=r"3600 milliseconds.*timedelta.*ttl_ms=3600") as caught:
        asyncio.run(main())
    assert caught[0].filename == __file__


def test_our_own_code_passes_ttl_only_on_behalf_of_its_caller():
    root = Path(nokv.__path__[0]).parent
    found = []
    for path in [*root.glob("nokv/**/*.py"), *root.glob("shell/nokv_shell/**/*.py")]:
        if "ttl=" in (source := path.read_text("utf-8")):
            for call in (node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Call)):
                names = {keyword.arg for keyword in call.keywords}
                if "ttl" in names and "ttl_ms" not in names:
                    found.append(f"{path}:{call.lineno}")
    assert not found, "pass ttl_ms"


@pytest.mark.parametrize(
    ("option", "shown"),
    [
        ("", 1),
        ("ignore::DeprecationWarning", 0),
        ("ignore:ttl=1", 0),
        pytest.param("ignore::DeprecationWarning:sessions", 0, marks=pytest.mark.long(ci=True)),
    ],
)
def test_the_warning_is_shown_for_an_imported_module_unless_it_is_filtered(tmp_path, option, shown):
    (tmp_path / "sessions.py").write_text("from nokv.api.ttl import milliseconds\nmilliseconds(1, None)\n")
    command = [sys.executable, *(["-W", option] if option else []), "-c", "import sessions"]
    variables = {name: value for name, value in os.environ.items() if name != "PYTHONWARNINGS"}
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=True)
    assert done.stderr.count("sessions.py:2: DeprecationWarning") == shown

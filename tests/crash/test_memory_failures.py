"""Fails each allocation in turn, both in our C code and in the interpreter. See memory_failures.py."""

import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from nokv.env.platform import LINUX
from tests.counts import count, sampled
from tests.crash.memory_failures import OPERATIONS
from tests.support.sanitizer import without_leaks

HERE = Path(__file__).parent


@pytest.fixture(scope="session")
def shim(tmp_path_factory: pytest.TempPathFactory) -> Path:
    compiler = shutil.which(os.environ.get("CC", "cc").split()[-1]) or shutil.which("gcc")
    if not LINUX or compiler is None or "libasan" in os.environ.get("LD_PRELOAD", ""):
        pytest.skip("needs Linux, a C compiler, and no other allocator in the way")
    out = tmp_path_factory.mktemp("shim") / "failing_malloc.so"
    source = HERE / "failing_malloc.c"
    done = subprocess.run(
        [compiler, "-shared", "-fPIC", "-O1", "-o", str(out), str(source), "-ldl"], capture_output=True, text=True
    )
    if done.returncode:
        pytest.skip(f"the shim needs glibc: {done.stderr[-200:]}")
    return out


def run(operation: str, kind: str, first: int, last: int, step: int, extra: dict[str, str]) -> str:
    environment = {**os.environ, **extra, "PYTHONPATH": os.pathsep.join(p for p in sys.path if p)}
    done = subprocess.run(
        [sys.executable, str(HERE / "memory_failures.py"), operation, kind, *map(str, (first, last, step))],
        env=environment,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, f"{operation}, {kind}: {done.returncode}\n{done.stderr[-3000:]}"
    return done.stdout


@pytest.mark.sample(1)
@pytest.mark.parametrize("operation", sampled(OPERATIONS, 10))
def test_our_own_allocations(shim: Path, operation: str) -> None:
    allocator = "default" if sysconfig.get_config_var("Py_GIL_DISABLED") else "malloc"  # that build needs mimalloc
    out = run(operation, "native", 1, 5000, 1, {"LD_PRELOAD": str(shim), "PYTHONMALLOC": allocator})
    assert "worked" in out, f"not all allocations of {operation} had their turn: {out}"
    if operation in ("put_many", "scan", "iterator", "compact", "open"):
        assert "MemoryError" in out


@pytest.mark.sample(1)
@pytest.mark.counted
@pytest.mark.parametrize("operation", sampled(OPERATIONS, 10))
def test_the_interpreters_allocations(operation: str) -> None:
    pytest.importorskip("_testcapi", reason="this Python was built without its test module")
    # Fail every allocation of a flush, because a failure inside threading.Event once left its lock held forever.
    step = 1 if operation == "flush" else count(9, 1, 1)
    # CPython leaks by itself when the first lines of an open fail: in a call with keywords, and in dict(other).
    run(operation, "python", 1, 200, step, without_leaks() if operation == "open" else {})
    if deeper := count(0, 0, 5000):
        run(operation, "python", 201, deeper, 11, {})


def test_a_compiled_list_comprehension_keeps_its_item_alive_if_it_fails(tmp_path: Path) -> None:
    pytest.importorskip("_testcapi", reason="this Python was built without its test module")
    program = """if True:
        import sys, nokv, _testcapi as hooks
        with nokv.open(sys.argv[1]) as db:
            db[b"key"] = bytes(range(256)) * 2
            db.flush()
        with nokv.open(sys.argv[1], read_only=True) as db:
            version, failures = db._view.version, 0
            sizes = [meta.size for level in version.files() for meta in level] * 20
            before = sys.getrefcount(sizes[0])
            for n in range(10):
                try:
                    hooks.set_nomemory(n, n + 1)
                    version.stored_bytes()
                except MemoryError:
                    failures += 1
                finally:
                    hooks.remove_mem_hooks()
            assert failures and sys.getrefcount(sizes[0]) == before
    """
    subprocess.run([sys.executable, "-c", program, tmp_path], check=True)

"""Behaviour on other systems and in other environments, as far as Linux can imitate them."""

import json
import os
import re
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from nokv.env.platform import LINUX
from nokv.server.metrics import MetricsServer
from tests.e2e.helpers.commands import ok
from tests.support.addresses import free_address

ROOT = Path(__file__).parents[2]


@pytest.fixture(scope="module")
def like_macos(tmp_path_factory):
    """Return the environment of a process that has the behaviours in tests/support/like_macos.c."""
    if not LINUX:
        return os.environ
    library = tmp_path_factory.mktemp("preload") / "like_macos.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, ROOT / "tests/support/like_macos.c", "-ldl"], check=True)
    return os.environ | {"LD_PRELOAD": str(library), "NOKV_PORTABLE": "1"}


def test_only_two_files_ask_which_system_this_is():
    check = re.compile(r"sys\.platform(\.| [=!]=| in | not in )|__linux__|__APPLE__")
    sources = [path for path in (ROOT / "nokv").rglob("*") if path.suffix in (".py", ".pyx", ".pxd", ".h")]
    assert {path.name for path in sources if check.search(path.read_text())} == {"platform.py", "platform.h"}


def test_a_cache_hit_runs_no_python_code_after_the_machine_has_slept(like_macos, tmp_path):
    program = """if True:
        import sys, nokv
        with nokv.Cache("cache") as cache:
            cache["key"] = b"value"
            calls = []
            sys.setprofile(lambda frame, event, _: event == "call" and calls.append(frame.f_code.co_name))
            for _ in range(5000):
                assert cache.get("key") == b"value"
            sys.setprofile(None)
        assert len(calls) < 2500, calls[-5:]
    """
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, env=like_macos, check=True)


def test_the_blocking_client_keeps_its_deadlines_under_uvloop_after_the_machine_has_slept(like_macos):
    program = """if True:
        import asyncio, time, uvloop
        from nokv.client.loop_thread import LoopThread

        async def call(deadline):
            async with asyncio.timeout_at(deadline):
                await asyncio.sleep(0.001)

        asyncio.set_event_loop_policy(uvloop.EventLoopPolicy())
        LoopThread.shared().run(call(time.monotonic() + 60))
    """
    subprocess.run([sys.executable, "-c", program], env=like_macos, check=True)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("event", ["SIGTERM", "SIGSTOP", "socket removed"])
def test_a_shared_directory_goes_on_after_its_helper_is_disturbed(like_macos, tmp_path, event):
    program = """if True:
        import os, signal, sys, nokv
        from tests.unit.engine.shared.processes import has_ended, state_of
        from tests.support.waiting import until
        path, event = sys.argv[1:]
        with nokv.open(path, shared=True) as db:
            helper = db.stats()["shared"]["holder_pid"]
            if event == "SIGTERM":
                os.kill(helper, signal.SIGTERM)
                until(lambda: has_ended(helper))
            elif event == "SIGSTOP":
                with db._page:  # so that the helper does not stop while it has this lock
                    os.kill(helper, signal.SIGSTOP)
                    until(lambda: state_of(helper) == "T")
            else:
                os.unlink(f"{path}/shared/socket")
            db.put(b"key", b"value")
            db.flush()
        until(lambda: has_ended(helper))
    """
    path = tmp_path / ("too long for the address of a socket " * 3)
    subprocess.run([sys.executable, "-c", program, path, event], cwd=ROOT, env=like_macos, check=True)


def test_the_metrics_port_needs_no_resolver_and_no_proxy(monkeypatch):
    for name in ("gethostbyaddr", "getfqdn", "getnameinfo"):
        monkeypatch.setattr(socket, name, lambda *_: pytest.fail("a reverse name lookup"))
    monkeypatch.setenv("http_proxy", f"http://{free_address()}")
    monkeypatch.setenv("no_proxy", "")
    server = MetricsServer("127.0.0.1:0", lambda: {"syncs": 3}, alive=str, ready=str)
    try:
        assert json.loads(ok("stats", "--expvar", server.address, "--json"))["stats"]["syncs"] == 3
    finally:
        server.close()


def test_the_build_names_wsl_on_windows():
    program = "import runpy, setuptools.command.build_ext, sys; sys.platform = 'win32'; runpy.run_path('setup.py')"
    done = subprocess.run([sys.executable, "-c", f"import multiprocessing; {program}"], cwd=ROOT, capture_output=True)
    assert done.returncode == 1
    assert b"WSL" in done.stderr

"""The busy clock and the number of processors, on imitations of the kernel's files."""

import ast
import math
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from nokv.env import processor
from nokv.env.platform import LINUX
from nokv.env.processor import QUOTA_READINGS, BusyClock, usable_processors

pytestmark = pytest.mark.skipif(not LINUX, reason="needs Linux")

VERSION_1 = {"cpu,cpuacct/cpu.cfs_quota_us": "5000\n", "cpu,cpuacct/cpu.cfs_period_us": "20000\n"}


def write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


@pytest.mark.parametrize(
    ("limits", "waited", "shares_cores", "busy"),
    [
        ({}, 0, False, 100),
        ({}, 800, False, 900),
        ({}, 800, True, 100),
        ({"pod/store/cpu.max": "max 100000\n"}, 800, True, 100),
        ({"pod/store/cpu.max": "200000 100000\n"}, 800, True, 100),
        ({"pod/store/cpu.max": "50000 100000\n"}, 800, True, 900),
        ({"pod/store/cpu.max": "50000 100000\n"}, 0, False, 300),
        ({"pod/store/cpu.max": "50000 100000\n", "pod/cpu.max": "25000 100000\n"}, 0, False, 600),
        (VERSION_1, 0, False, 600),  # A container sees its own group at the top.
        (VERSION_1 | {"cpu,cpuacct/cpu.cfs_quota_us": "-1\n"}, 0, False, 100),
    ],
)
def test_the_busy_time_of_a_thread_that_ran_for_100_ns(tmp_path, monkeypatch, limits, waited, shares_cores, busy):
    monkeypatch.setattr(processor, "time", SimpleNamespace(thread_time_ns=lambda: 0, process_time_ns=lambda: 0))
    clock = BusyClock(shares_cores=shares_cores, root=tmp_path)
    assert not any(clock() for _ in range(QUOTA_READINGS))

    write(tmp_path / "proc/self/cgroup", "4:memory:/other\n1:cpu,cpuacct:/pod/store\n0::/pod/store\n")
    write(tmp_path / "proc/thread-self/schedstat", f"100 {waited} 7\n")
    for name, text in limits.items():
        write(tmp_path / "sys/fs/cgroup" / name, text)
    monkeypatch.setattr(processor, "time", SimpleNamespace(thread_time_ns=lambda: 100, process_time_ns=lambda: 150))
    assert [clock(), clock()] == [busy, busy]


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"pod/store/cpu.max": "max 100000\n"}, 8),
        ({"pod/store/cpu.max": "1600000 100000\n"}, 8),
        ({"pod/store/cpu.max": "400000 100000\n", "pod/cpu.max": "250000 100000\n"}, 3),
        (VERSION_1, 1),
        (VERSION_1 | {"cpu,cpuacct/cpu.cfs_quota_us": "-1\n"}, 8),
    ],
)
def test_the_build_and_the_tools_count_only_usable_processors(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, files: dict[str, str], expected: int
) -> None:
    kernel = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in {"proc/self/cgroup": "3:cpu,cpuacct:/docker/1\n0::/pod/store\n", **kernel}.items():
        write(tmp_path / name, text)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _pid: set(range(8)))
    monkeypatch.setattr(os, "cpu_count", lambda: 64)
    setup = ast.parse((Path(__file__).parents[3] / "setup.py").read_text())  # Running all of it has side effects.
    setup.body = [node for node in setup.body if getattr(node, "name", "") == "usable_processors"]
    of_the_build = {"Path": Path, "math": math, "os": os}
    exec(compile(setup, "setup.py", "exec"), of_the_build)  # noqa: S102
    assert of_the_build["usable_processors"](tmp_path) == usable_processors(tmp_path) == expected

"""Fuzzes every parser in its own process (fuzz.py), and tests that the fuzzer finds planted bugs.

A parser must not crash, hang, use too much memory, or disagree with its reference.
"""

import json
import os
import struct
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from pathlib import Path

import pytest

from nokv.env.platform import LINUX
from tests.counts import SIZE, SIZES, sampled
from tests.fuzz.cluster_parsers import CLUSTER
from tests.fuzz.engine_parsers import ENGINE
from tests.support.sanitizer import own_allocator, without_leaks

HERE = Path(__file__).parent
TARGETS = {**ENGINE, **CLUSTER}
SEED = int(os.environ.get("NOKV_TEST_SEED", "1"))


@contextmanager
def fork_server(environment: Mapping[str, str]) -> Iterator[subprocess.Popen[str]]:
    words = [sys.executable, str(HERE / "fuzz.py"), "--fork-server"]
    environment = {**environment, "PYTHONPATH": os.pathsep.join(p for p in sys.path if p)}
    with subprocess.Popen(words, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as server:
        try:
            yield server
        finally:
            server.kill()


@pytest.fixture(scope="module")
def server() -> Iterator[subprocess.Popen[str]]:
    """One server for all tests, because importing the parsers takes longer than most runs."""
    with fork_server(os.environ) as shared:
        yield shared


def fuzz(server: subprocess.Popen[str], tmp_path: Path, *arguments: str) -> tuple[int, str]:
    """Return the exit code and the output of one run, with the command that replays its last case."""
    progress, stdout, stderr = (tmp_path / name for name in ("progress", "stdout", "stderr"))
    progress.write_bytes(bytes(8))
    request = [str(stdout), str(stderr), *arguments, "--progress", str(progress)]
    print(json.dumps(request), file=server.stdin, flush=True)
    code = int(server.stdout.readline())
    (at,) = struct.unpack("<Q", progress.read_bytes())
    again = f"PYTHONPATH=.:shell python tests/fuzz/fuzz.py {' '.join(arguments)} --only {at}"
    return code, f"exit {code}; again: {again}\n{stderr.read_text()[-6000:]}\n{stdout.read_text()[-6000:]}"


@pytest.mark.counted
@pytest.mark.parametrize("name", sampled(TARGETS, 4))
def test_a_parser_takes_any_bytes(server: subprocess.Popen[str], tmp_path: Path, name: str) -> None:
    cases = int(TARGETS[name]().cases[SIZES.index(SIZE)] * 1000)
    leaks = name == "etcd_json"  # protobuf leaks an enum descriptor
    with fork_server(without_leaks()) if leaks else nullcontext(server) as chosen:
        code, said = fuzz(chosen, tmp_path, name, "--seed", str(SEED), "--cases", str(cases))
    assert code == 0, said
    report = json.loads(said.splitlines()[-1])
    assert report["cases"] == cases
    print(report)


def test_the_counts_are_those_of_the_plan() -> None:
    totals = [sum(target().cases[size] for target in TARGETS.values()) * 1000 for size in range(3)]
    assert totals[0] >= 50_000 and totals[1] >= 1_000_000 and totals[2] >= 40_000_000, totals


@pytest.mark.long(ci=True)
@pytest.mark.skipif(not LINUX, reason="reads /proc")
def test_the_fuzzers_memory_is_its_own() -> None:
    """The memory of the parent process must not hide the fuzzer's growth."""
    ours = bytearray(b"\1") * (256 << 20)
    program = "from tests.fuzz.target import resident; print(resident())"
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(p for p in sys.path if p)}
    found = subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, text=True, check=True)
    assert 1 << 20 < int(found.stdout) < len(ours)


PLANTED = {
    "answers": "and by the reference as",
    "refuses": "a valid encoding is refused",
    "untyped": "IndexError",
    "reads_behind": "Segmentation fault",
    "hangs": "exit -26",
    "slow": "s of CPU",
    "grows": "MiB",
}


@own_allocator
@pytest.mark.parametrize("bug", sampled(PLANTED, 7))
def test_planted_bugs_are_found(server: subprocess.Popen[str], tmp_path: Path, bug: str) -> None:
    limit = ["--hang-seconds", "0.3"] if bug == "hangs" else []
    code, said = fuzz(server, tmp_path, "planted", "--plant", bug, "--cases", "20000", *limit)
    assert code != 0 and PLANTED[bug] in said, said

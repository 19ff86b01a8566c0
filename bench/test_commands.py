"""Runs the benchmark commands briefly, to find those that a change of NoKV has broken. No figure is judged."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[1]
COMMANDS = {path.stem for path in ROOT.glob("bench/*.py") if '\nif __name__ == "__main__":' in path.read_text()}
LEFT_OUT = {
    "compare": "its exit status depends on its figures",
    "large_cluster": "it has a stage of its own",
    "costs": "it has a stage of its own",
    "eviction": "it has a stage of its own",
    "load": "its exit status depends on its figures",
    "manual": "it rewrites the manual, and tests/project/test_docs.py covers it",
    "overload": "it needs root",
    "pauses": "it needs root",
    "pysyncobj_peer": "it is a process that test_pysyncobj.py starts",
    "report": "it needs a saved run of test_embedded.py",
    "scale_out": "it needs root",
    "store_instructions": "it needs valgrind and another checkout",
    "suites": "it is a process that bench.compare starts",
}
# A command that is not listed here runs with its defaults.
ARGUMENTS = {
    "cache": "--seconds 0.1 --processes 2",
    "callers": "--callers 2 --seconds 0.2 --rounds 1 --stages",
    "cluster": "--regions 1 8 --rounds 1 --seconds 0.1 --no-spread",
    "cold_reads": "--rounds 1 --directory {scratch}",
    "dashboard": "--regions 10 --simulated 100",
    "etcd_lists": "--keys 2000 --seconds 1",
    "grpc_data": "--seconds 0.1 --rounds 1",
    "grpc_watches": "--watches 10 --seconds 0.5 --rounds 1",
    "hot_paths": "--entries=1000",
    "interpreters": "{python} --rounds 1",
    "kubekv": "--callers 2 --seconds 0.1 --rounds 1",
    "promotion": "--records 30000",
    "real_data": "--only counters --rounds 1",
    "redis_gateway": "always",
    "redis_soak": "--mb 20 --seconds 2",
    "resume": "--keys 10000 --changes 1000",
    "rpc": "--seconds 0.1 --rounds 1",
    "scale_control": "--regions 1000",
    "shared": "--seconds 0.1 --processes 2 --stores nokv lmdb",
    "slow_recovery": "--regions 10 --share 0.5",
    "space": "--mb 20 --stores NoKV",
    "startup": "--runs 1",
    "steady": "--scale 0.01",
    "stopped": "--seconds 1",
    "takeover": "kill --rounds 2",
    "tso": "--seconds 0.2",
    "watch": "--rounds 1 --puts 3",
    "zstd_cache": "--only counters --rounds 1",
}


@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", sorted(COMMANDS - LEFT_OUT.keys()))
def test_the_command_runs(name, tmp_path):
    arguments = [word.format(scratch=tmp_path, python=sys.executable) for word in ARGUMENTS.get(name, "").split()]
    command = [sys.executable, "-m", f"bench.{name}", *arguments]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    print(done.stdout)
    assert done.returncode == 0, done.stderr
    assert done.stdout.strip()

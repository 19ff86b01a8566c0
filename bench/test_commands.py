"""Runs the benchmark commands briefly, to find those that a change of NoKV has broken. No figure is judged."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[1]
COMMANDS = {
    path.stem: ".".join(path.relative_to(ROOT).with_suffix("").parts)
    for path in ROOT.glob("bench/**/*.py")
    if '\nif __name__ == "__main__":' in path.read_text()
}
LEFT_OUT = {
    "compare": "its exit status depends on its figures",
    "large_cluster": "it has a stage of its own",
    "costs": "it has a stage of its own",
    "eviction": "it has a stage of its own",
    "manual": "it rewrites the manual, and tests/project/test_docs.py covers it",
    "overload": "it needs root",
    "pauses": "it needs root",
    "scale_out": "it needs root",
    "store_instructions": "it needs valgrind and another checkout",
    "suites": "it is a process that bench.compare starts",
    "undeclared": "it is a process that bench.records.declarations starts",
}
# A command that is not listed here runs with its defaults.
ARGUMENTS = {
    "backup_follow": "--seconds 0.5 --rounds 1 --replay-seconds 20",
    "cache": "--seconds 0.1 --processes 2",
    "chat": "--size 0.25 --rounds 1",
    "cold_reads": "--rounds 1 --directory {scratch}",
    "contention": "{python} --rows tasks:5:1 threads:5:1 processes:2:1 --rounds 1",
    "counter": "--seconds 0.1 --rounds 1",
    "data_commands": "--rows 5000 --rounds 1",
    "declarations": "--records 2000 --rounds 1 --earlier {python}",
    "dependencies": "--size 0.1 --rounds 1 --processor-time",
    "grpc_data": "--seconds 0.1 --rounds 1",
    "hot_paths": "--entries=1000",
    "indexes": "--records 2000 --rounds 1",
    "interpreters": "{python} --rounds 1",
    "large_directory": "--gb 0.02 --rounds 1 --seconds 0.3 --directory {scratch}",
    "ledger": "--size 0.1 --rounds 1",
    "local_cost": "--rounds 1 --seconds 0.5",
    "more_data": "--scale 0.005 --rounds 1",
    "outage": "--records 200000 --part-size 16 --missed 200 --settle 2 --later 1 --steady 2",
    "promotion": "--records 30000",
    "rare_events": "--keys 1000 --wait 0.2 --handles shared",
    "real_data": "--only counters --rounds 1",
    "redis_gateway": "always",
    "rpc": "--seconds 0.1 --rounds 1",
    "shared": "--seconds 0.1 --processes 2 --stores nokv lmdb",
    "slow_recovery": "--regions 10 --share 0.5",
    "space": "--mb 20 --stores NoKV",
    "sql": "--records 5000 --rounds 1",
    "startup": "--runs 1",
    "steady": "--scale 0.01 --rounds 1",
    "summaries": "--records 3000 --calls 10 --rounds 1",
    "throughput": "--regions 1 8 --rounds 1 --seconds 0.1 --no-spread --settle 1",
    "training_set": "--mb 10 --rounds 1 --directory {scratch}",
    "value_cache": "--rounds 1",
    "watch": "--rounds 1 --puts 3",
    "zstd_cache": "--only counters --rounds 1",
}


@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", sorted(COMMANDS.keys() - LEFT_OUT.keys()))
def test_the_command_runs(name, tmp_path):
    arguments = [word.format(scratch=tmp_path, python=sys.executable) for word in ARGUMENTS.get(name, "").split()]
    command = [sys.executable, "-m", COMMANDS[name], *arguments]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    print(done.stdout)
    assert done.returncode == 0, done.stderr
    assert done.stdout.strip()


@pytest.mark.timeout(900)
def test_the_operations_can_be_saved_and_compared(tmp_path):
    def run(*options):
        command = [sys.executable, "-m", "pytest", "bench/test_operations.py", f"--benchmark-storage={tmp_path}"]
        done = subprocess.run([*command, *options], cwd=ROOT, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    run("--benchmark-only", "--benchmark-autosave")
    assert "test_library[get] (0001_" in run("--benchmark-only", "--benchmark-compare", "-k", "library and get")

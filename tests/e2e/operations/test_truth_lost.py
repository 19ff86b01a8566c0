"""After every meta-root is lost, an operator's commands rebuild the cluster metadata from the stores."""

import json
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from nokv.local.cluster import LocalCluster
from tests.e2e.helpers.commands import call, ok

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]
ENVIRONMENT = {k: v for k, v in os.environ.items() if not k.startswith("NOKV_")}
CLI = [sys.executable, "-m", "nokv.cli"]


def test_the_stores_bring_the_truth_back(tmp_path: Path) -> None:
    directory = str(tmp_path / "c")
    ok("cluster", "up", "--dir", directory, "--meta-roots", "1", "--coordinators", "1", "--stores", "1", "--detach")
    started: list[subprocess.Popen[str]] = []
    cluster = LocalCluster.load(Path(directory))
    try:
        ok("put", "k", "kept", "--dir", directory)
        processes = {
            p["name"]: p for p in json.loads(ok("cluster", "status", "--dir", directory, "--json"))["processes"]
        }
        for name in ("meta-root-1", "coordinator-1"):
            os.kill(processes[name]["pid"], 9)
        root, coordinator, store = (processes[n]["address"] for n in ("meta-root-1", "coordinator-1", "store-1"))
        new = ["--workdir", str(tmp_path / "new"), "--addr", root, "--store", f"1={store}"]
        refused = call("root", "recover", *new, "--confirm", "yes")
        assert refused.returncode == 4 and "nothing was changed" in refused.stderr
        cluster_id = refused.stderr.split("--confirm ")[1].split()[0]
        done = json.loads(ok("root", "recover", *new, "--confirm", cluster_id, "--json"))["done"]
        assert done["cluster_id"] == cluster_id
        for command in (
            done["next"][0].split()[1:],
            ["coordinator", "--coordinator-id", "new", "--addr", coordinator, "--root-peer", f"1={root}"],
        ):
            started.append(
                subprocess.Popen(
                    [*CLI, *command], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True, env=ENVIRONMENT
                )
            )
            stdout = started[-1].stdout
            assert stdout is not None and stdout.readline().startswith("ready")
        ends = time.monotonic() + 60
        while (found := call("get", "k", "--coordinator", coordinator)).returncode and time.monotonic() < ends:
            time.sleep(0.2)  # polling interval
        assert found.stdout.strip() == "kept", found.stderr
        ok("put", "k", "changed", "--coordinator", coordinator)
        ok("root", "audit", "--addr", root)
    finally:
        for process in started:
            process.kill()
            process.wait()
            if process.stdout is not None:
                process.stdout.close()
        cluster.stop_all()

"""Every program in examples/ runs unchanged. test_web_service.py runs the one in examples/shop."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]

LAST_LINES = {
    "cache.py": "after it expired",
    "event_log.py": "720 events without those before Wednesday",
    "prefix_index.py": "['The Tombs of Atuan']",
    "training_set.py": "forked workers have read 512 images, and spawned ones 512",
}


@pytest.mark.long(ci=True)
@pytest.mark.e2e
def test_the_examples_run(tmp_path: Path) -> None:
    examples = sorted((ROOT / "examples").glob("*.py"))
    assert [example.name for example in examples] == sorted(LAST_LINES)
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "TMPDIR": str(tmp_path)}
    started = [
        subprocess.Popen(
            [sys.executable, example],
            cwd=tmp_path,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        for example in examples
    ]
    try:
        ended = [process.communicate() for process in started]
    finally:
        for process in started:
            if process.poll() is None:
                process.send_signal(signal.SIGINT)
                process.communicate()
    for example, process, (printed, errors) in zip(examples, started, ended, strict=True):
        assert process.returncode == 0, f"{example.name}: {errors}"
        assert LAST_LINES[example.name] in printed.splitlines()[-1]
    assert list(tmp_path.iterdir()) == []  # nothing is left behind

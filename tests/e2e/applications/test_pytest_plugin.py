"""The example of docs/guide/testing.md runs as a user's own tests do."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.helpers.commands import call

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]

PAGE = (Path(__file__).resolve().parents[3] / "docs/guide/testing.md").read_text()
LATER = """

def test_nothing_is_left_and_everybody_is_back(nokv_db, nokv_cluster):
    assert list(nokv_db.scan()) == []
    db = nokv_cluster(stores=3).connect(timeout_s=30)
    assert list(db.scan()) == []
    assert len(nokv_cluster(stores=3).coordinators) == 1
"""


@pytest.mark.long(ci=True)
def test_the_example_of_the_page(tmp_path: Path) -> None:
    (example,) = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
    (tmp_path / "test_example.py").write_text(example + LATER)
    command = [sys.executable, "-m", "pytest", "-q", "--rootdir", str(tmp_path)]
    found = subprocess.run([*command, str(tmp_path)], cwd=tmp_path, capture_output=True, text=True, timeout=280)
    assert found.returncode == 0, found.stdout + found.stderr
    assert "3 passed" in found.stdout


@pytest.mark.long(ci=True)
def test_the_plugin_loads_nothing_of_nokv_before_it_is_used() -> None:
    program = (
        "import sys, nokv.local.pytest_plugin; print([m for m in sys.modules if m.startswith(('grpc', 'asyncio'))])"
    )
    found = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert found.stdout.strip() == "[]"


def test_the_history_of_the_page(tmp_path: Path) -> None:
    (shown,) = re.findall(r"```console\n\$ nokv (.*?)\n(.*?)```", PAGE, re.DOTALL)
    lines = re.findall(r"{.*}", shown[1])
    (tmp_path / "history.jsonl").write_text("\n".join(lines))
    found = call(*shown[0].replace("history.jsonl", str(tmp_path / "history.jsonl")).split())
    assert found.returncode == 1
    assert found.stdout == shown[1]

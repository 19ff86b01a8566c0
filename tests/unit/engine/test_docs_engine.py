"""The examples of docs/guide/engine.md run in order, and the manual has every option and its default."""

import ast
import inspect
import os
import re
import subprocess
import sys
from pathlib import Path

import nokv
from nokv.engine.options import DEFAULTS

ROOT = Path(__file__).resolve().parents[3]


def test_the_examples_work(tmp_path: Path) -> None:
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / "docs/guide/engine.md").read_text(), re.DOTALL)
    assert len(blocks) >= 6
    program = tmp_path / "examples.py"
    program.write_text("\n".join(blocks))
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(ROOT), *(p for p in sys.path if p)])}
    done = subprocess.run([sys.executable, program], cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "data" / "CURRENT").exists()


def _value(written: str) -> object:
    """Parse a default as the manual writes it, such as `"lz4"`, 16 or 4 KiB."""
    number, _, unit = written.strip("`").partition(" ")
    value = ast.literal_eval(number)
    return value * {"KiB": 1 << 10, "MiB": 1 << 20}[unit] if unit else value


def test_every_option_is_listed_with_its_default() -> None:
    pages = [(ROOT / name).read_text() for name in ("docs/reference/engine.md", "docs/internals/engine_tuning.md")]
    sections = "\n".join(page.split("\n## Options\n")[1].split("\n## ")[0] for page in pages)
    listed: dict[str, object] = {}
    for names, default in re.findall(r"^\| (`.+?`) \| ([^|]+) \|", sections, re.MULTILINE):
        listed |= dict.fromkeys(re.findall(r"\w+", names), _value(default))
    parameters = inspect.signature(nokv.open).parameters.values()
    expected = {each.name: each.default for each in parameters if each.default is not each.empty}
    for options in DEFAULTS:
        expected |= options._asdict()
    assert listed == expected

"""Test a wheel as the release workflow does, with the settings of `[tool.cibuildwheel]` in pyproject.toml.

    python scripts/dev/check_wheel.py dist/WHEEL

The wheel is installed without extras into a new environment outside the checkout. The test command then runs in a
folder that holds only `test-sources`, so the tests cannot import the package from the checkout.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
import venv
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PINS = [f"--constraint={ROOT / 'requirements' / name}" for name in ("runtime.txt", "test.txt")]


def copy_sources(names: list[str], target: Path) -> None:
    target.mkdir()
    for name in names:
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        if (ROOT / name).is_dir():
            shutil.copytree(ROOT / name, target / name, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            shutil.copy(ROOT / name, target / name)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("wheel", type=Path)
    wheel = parser.parse_args().wheel.resolve()
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["cibuildwheel"]
    with tempfile.TemporaryDirectory(prefix="nokv-wheel-") as name:
        home, sources = Path(name, "venv"), Path(name, "sources")
        venv.create(home, symlinks=True)
        environment = {key: value for key, value in os.environ.items() if key != "PYTHONPATH"}
        environment["PATH"] = f"{home / 'bin'}{os.pathsep}{environment['PATH']}"
        pip = [sys.executable, "-m", "pip", "--python", home / "bin" / "python", "--disable-pip-version-check"]
        install = [*pip, "install", "--quiet", "--no-compile", *PINS, wheel, *settings["test-requires"]]
        subprocess.run(install, cwd=name, env=environment, check=True)
        copy_sources(settings["test-sources"], sources)
        return subprocess.run(["sh", "-c", settings["test-command"]], cwd=sources, env=environment).returncode


if __name__ == "__main__":
    sys.exit(main())

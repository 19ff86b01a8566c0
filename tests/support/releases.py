"""The earlier releases, for tests that run beside them.

Each one is built once from git history, into `build/releases`. `python -m tests.support.releases` does that for the
previous release. If NOKV_RELEASES names a folder with one virtual environment for each version, nothing is built.
"""

import fcntl
import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
RELEASES = {
    "0.1.0": "803c394",
    "0.2.0": "48beb85",
    "0.3.0": "a534cec",
    "0.4.0": "df4a954",
    "0.5.0": "f9b6f63a",
    "0.6.0": "d869539e",
    "0.7.0": "8039cb04",
    "0.8.0": "e118e813",
    "0.9.0": "61831c5a",
    "0.10.0": "63fd6f67",
}
PREVIOUS = list(RELEASES)[-1]


def environment_of(version: str, *, optimized: bool = False) -> Path:
    """Return a virtual environment in which a release is installed. For tests, optimizing it takes too long.

    Start its programs outside the checkout and without PYTHONPATH, or they import the checkout's package."""
    if given := os.environ.get("NOKV_RELEASES"):
        return ROOT / given / version
    folder = ROOT / "build" / "releases" / f"{RELEASES[version]}-{sysconfig.get_config_var('SOABI')}"
    if optimized:
        folder /= "optimized"
    folder.mkdir(parents=True, exist_ok=True)
    with open(folder / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Another stage or worker may be building the same release.
        stamp = folder / "built-for"
        if not stamp.exists() or stamp.read_text() != sys.prefix:
            stamp.unlink(missing_ok=True)
            _build(version, folder, optimized=optimized)
            stamp.write_text(sys.prefix)
    return folder / "venv"


def extract(version: str, folder: Path) -> None:
    """Write the files of a release into a folder. Skip the test if git does not have them."""
    commit = RELEASES[version]
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, stdout=subprocess.PIPE, check=False)
    if archive.returncode:
        pytest.skip(f"needs commit {commit} in git history")
    folder.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "xf", "-"], input=archive.stdout, cwd=folder, check=True)


def _build(version: str, folder: Path, *, optimized: bool) -> None:
    source = folder / "source"
    extract(version, source)
    if not optimized:
        _replace_text(source / "setup.py", '"-O2"', '"-O0"')  # The first releases override the level in CFLAGS.
    if version == "0.1.0":
        # That release gives grpcio new TLS credentials at each handshake. grpcio then frees the previous ones while a
        # concurrent handshake may use them, and the server crashes. No test renews a certificate, so they can stay.
        _replace_text(source / "nokv/rpc/transport.py", "(), configuration, require", "(), lambda: None, require")
    _install(source, folder / "venv", {} if optimized else {"CFLAGS": "-O0 -fwrapv"})
    shutil.rmtree(source)


def _install(source: Path, venv: Path, variables: dict[str, str]) -> None:
    """Install a release into a new environment, which takes all other packages from the running one.

    Nothing is downloaded, and a difference between two releases cannot come from their dependencies."""
    subprocess.run([sys.executable, "-m", "venv", "--clear", "--without-pip", venv], check=True)
    (packages,) = venv.glob("lib/*/site-packages")
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib") + "\n")
    command = [venv / "bin/python", "-I", "-m", "pip", "install", "--quiet", "--disable-pip-version-check", source]
    command += ["--no-index", "--no-deps", "--no-build-isolation", "--ignore-installed"]
    subprocess.run(command, env=os.environ | variables, check=True)


def _replace_text(path: Path, before: str, after: str) -> None:
    text = path.read_text()
    assert before in text
    path.write_text(text.replace(before, after))


if __name__ == "__main__":
    print(environment_of(PREVIOUS))

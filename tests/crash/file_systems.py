"""Small real file systems that a test can mount."""

import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

MIB = 1 << 20
Mount = Callable[[str, int], Path]


def system(*command: str | Path) -> None:
    done = subprocess.run([str(part) for part in command], capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.skip(f"{command[0]}: {(done.stderr or done.stdout).strip().splitlines()[-1:]}")


@pytest.fixture
def mount(tmp_path: Path) -> Iterator[Mount]:
    """Yield a function that mounts an empty file system of a given kind and size: `mount("btrfs", 200 * MIB)`."""
    if os.name != "posix" or not hasattr(os, "geteuid") or os.geteuid() != 0 or shutil.which("mount") is None:
        pytest.skip("mounting a file system needs root")
    mounted: list[Path] = []

    def make(kind: str, size: int) -> Path:
        target = tmp_path / f"disk{len(mounted)}"
        target.mkdir()
        if kind == "tmpfs":
            system("mount", "-t", "tmpfs", "-o", f"size={size}", "none", target)
        else:
            if shutil.which(f"mkfs.{kind}") is None:
                pytest.skip(f"mkfs.{kind} is not installed")
            image = tmp_path / f"{kind}.img"
            with open(image, "wb") as file:
                file.truncate(size)
            system(f"mkfs.{kind}", "-q", image)
            system("mount", "-o", "loop", image, target)
        mounted.append(target)
        return target

    yield make
    for target in mounted:
        subprocess.run(["umount", "-l", str(target)], capture_output=True, check=False)

"""Build and install the package as a user would, then run the README's example and the demo.

    python scripts/dev/check_package.py                    with this interpreter
    python scripts/dev/check_package.py --python python3.15

Starting from a clean clone of the last commit, this builds a source distribution and a wheel from that, and also
installs from the clone's git address. It needs the package `build`. If a step is skipped or fails, the exit code is 1.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import zipfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DATA = re.compile(r"^nokv/(dashboard/static/|.*\.(lua|dat|proto)$)")
IN_THE_WHEEL = re.compile(r"(\.py|\.pyi|\.so|/py\.typed)$|\.dist-info/|" + DATA.pattern)


def run(*command: str | Path, cwd: Path, **environment: str) -> None:
    """Run a command. Raise SystemExit with its output if it fails."""
    clean = {name: value for name, value in os.environ.items() if name not in ("PYTHONPATH", "VIRTUAL_ENV")}
    done = subprocess.run(
        [str(word) for word in command],
        cwd=cwd,
        env=clean | environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    if done.returncode:
        raise SystemExit(f"{' '.join(map(str, command))}\n{done.stdout[-4000:]}\nexit code {done.returncode}")


def check_contents(clone: Path, sdist: Path, wheel: Path) -> None:
    """Check that the sdist has all tracked files, and that the wheel has every extension and no build inputs."""
    listed = subprocess.run(["git", "ls-files"], cwd=clone, capture_output=True, text=True, check=True).stdout.split()
    with tarfile.open(sdist) as archive:
        shipped = {name.partition("/")[2] for name in archive.getnames()}
    lost = [name for name in listed if name not in shipped and not name.startswith(".")]
    if lost:
        raise SystemExit(f"{sdist.name} lacks {', '.join(lost[:10])}: see MANIFEST.in")
    with zipfile.ZipFile(wheel) as file:
        names = file.namelist()
    strange = [name for name in names if not IN_THE_WHEEL.search(name)]
    if strange:
        raise SystemExit(f"{wheel.name} ships {', '.join(strange[:10])}")
    lost = [name for name in listed if DATA.search(name) and name not in names]
    if lost:
        raise SystemExit(f"{wheel.name} lacks {', '.join(lost)}: see package-data in pyproject.toml")
    wanted = {name.removesuffix(".pyx") for name in listed if name.endswith(".pyx")} | {"nokv/_ext/runtime/utility"}
    built = {name.partition(".")[0] for name in names if name.endswith(".so")}
    if wanted != built:
        raise SystemExit(f"{wheel.name} lacks extensions: {', '.join(sorted(wanted - built))}")
    print(
        f"{sdist.name}: {len(shipped)} files; {wheel.name}: {len(built)} extensions, {wheel.stat().st_size >> 10} KiB"
    )


def example(clone: Path) -> str:
    found = re.search(r"^```python\n(.*?)^```$", (clone / "README.md").read_text(), re.DOTALL | re.MULTILINE)
    if found is None:
        raise SystemExit("the README has no Python example")
    return found[1]


def install(python: str, home: Path, what: str, **environment: str) -> Path:
    """Install `what` into a new virtual environment at `home`, and return its interpreter."""
    run(python, "-m", "venv", home, cwd=home.parent)
    mine = home / "bin" / "python"
    run(mine, "-m", "pip", "install", "--disable-pip-version-check", "--no-input", what, cwd=home.parent, **environment)
    return mine


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--python", default=sys.executable, help="the interpreter to build and install with")
    python = parser.parse_args().python
    with tempfile.TemporaryDirectory(prefix="nokv-package-") as name:
        top = Path(name)
        clone, elsewhere = top / "clone", top / "elsewhere"
        elsewhere.mkdir()
        run("git", "clone", "--quiet", "--no-hardlinks", ROOT, clone, cwd=top)
        program = example(clone)

        run(python, "-m", "venv", top / "build", cwd=top)
        builder = top / "build" / "bin" / "python"
        run(builder, "-m", "pip", "install", "--disable-pip-version-check", "--no-input", "build", cwd=top)
        run(builder, "-m", "build", "--outdir", top / "dist", clone, cwd=top)
        (sdist,) = (top / "dist").glob("*.tar.gz")
        (wheel,) = (top / "dist").glob("*.whl")
        check_contents(clone, sdist, wheel)

        installed = install(python, top / "from-wheel", f"nokv[server,shell] @ {wheel.as_uri()}")
        run(installed, "-c", program, cwd=elsewhere)
        shutil.copytree(clone / "scripts" / "demo", elsewhere / "scripts" / "demo")  # It is no part of the package.
        job = {"DEMO_DATA": str(clone / "docs"), "DEMO_DIR": str(elsewhere / "demo")}
        run(installed, "-m", "scripts.demo", cwd=elsewhere, **job)
        run(installed.with_name("nokv-redis"), "--help", cwd=elsewhere)
        print("wheel: the embedded example and the main job run")
        run(installed, "-c", "import nokv; nokv.open('in-the-clone').close()", cwd=clone)
        print("wheel: `import nokv` works in the clone, whose own folder has no extensions")

        # The wheel has already tested the optimized build, which takes twice as long to compile.
        installed = install(python, top / "from-git", f"git+{clone.as_uri()}", CFLAGS="-O0")
        (elsewhere / "again").mkdir()
        run(installed, "-c", "import nokv; nokv.open('bytes').put(b'k', b'v')", cwd=elsewhere / "again")
        for command in ("nokv", "nokv-config", "nokv-etcd", "nokv-redis", "nokv-shell"):
            for flag in ("--version", "--help"):
                run(installed.with_name(command), flag, cwd=elsewhere)
        print("git address: the library runs, and the commands answer without their extras")
        run(installed, "-m", "pip", "install", "--disable-pip-version-check", "nokv[server,shell]", cwd=elsewhere)
        run(installed, "-c", program, cwd=elsewhere / "again")
        run(installed, "-m", "scripts.demo", cwd=elsewhere, **job | {"DEMO_DIR": str(elsewhere / "again" / "demo")})
        print("git address: with its extras, the embedded example and the main job run")
    return 0


if __name__ == "__main__":
    sys.exit(main())

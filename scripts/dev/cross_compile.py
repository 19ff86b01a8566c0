"""Compile the generated C files for the platforms that the gate does not run on, with `zig cc`.

    python scripts/dev/cross_compile.py [--jobs N] [TARGET ...]

This needs the package `ziglang`, and the C files that `make build` generates. It uses each target's own C library
headers, but the Python headers of this machine. Nothing is linked or run.
"""

import argparse
import os
import subprocess
import sys
import sysconfig
import tempfile
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import ziglang

EXTENSIONS = Path(__file__).resolve().parents[2] / "nokv" / "_ext"
ZIG = Path(ziglang.__file__).with_name("zig")
# The version of macOS is the oldest that the wheels support (MACOSX_DEPLOYMENT_TARGET in pyproject.toml).
TARGETS = ("aarch64-macos.11.0", "x86_64-macos.11.0", "aarch64-linux-musl", "x86_64-linux-musl")
INCLUDES = (EXTENSIONS / "base", EXTENSIONS / "threads", sysconfig.get_path("include"))
FLAGS = ("-O0", "-g0", "-fno-sanitize=undefined", "-fPIC", "-DNDEBUG", "-DCYTHON_COMPRESS_STRINGS=0")
ERRORS = ("implicit-function-declaration", "incompatible-pointer-types", "int-conversion", "unguarded-availability")


def compiles(target: str, source: Path) -> bool:
    """Return True if `source` compiles for `target`. Otherwise print the compiler's messages."""
    with tempfile.TemporaryDirectory(prefix="nokv-zig-") as folder:
        command = [ZIG, "cc", "-target", target, *FLAGS, "-c", source, "-o", Path(folder, "module.o")]
        command += [f"-I{include}" for include in INCLUDES]
        command += [f"-Werror={error}" for error in ERRORS]
        if target.startswith("x86_64"):
            # In clang, a function's `target("sse4.2")` implies this feature, but zig turns it off explicitly.
            command.append("-mcrc32")
        caches = {"ZIG_LOCAL_CACHE_DIR": folder, "ZIG_GLOBAL_CACHE_DIR": folder}
        done = subprocess.run(command, env=os.environ | caches, capture_output=True, text=True)
    if done.returncode:
        print(f"{source.relative_to(EXTENSIONS)} does not compile for {target}:\n{done.stderr}", flush=True)
    return done.returncode == 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("targets", nargs="*", default=TARGETS, metavar="TARGET", help="a target as zig names it")
    parser.add_argument("--jobs", type=int, default=2, help="number of files to compile at once")
    options = parser.parse_args()
    sources = [path.with_suffix(".c") for path in sorted(EXTENSIONS.glob("*/*.pyx"))]
    sources.append(EXTENSIONS / "runtime" / "utility.c")
    failed = False
    with ThreadPoolExecutor(options.jobs) as pool:
        for target in options.targets:
            compiled = sum(pool.map(partial(compiles, target), sources))
            print(f"{target}: {compiled} of {len(sources)} files compile", flush=True)
            failed |= compiled < len(sources)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())

"""Only the compiled extensions: everything else about the package is in pyproject.toml.

Every `nokv/_ext/*/*.pyx` becomes one extension module of the same name. They are built in parallel. `NOKV_DEBUG_EXT=1`
keeps Cython's bounds checks, C assertions, warnings and symbols; `NOKV_SANITIZE=1` adds ASan and UBSan;
`NOKV_PORTABLE=1` compiles the branches for other systems (nokv/_ext/base/platform.h). An optimization level in CFLAGS
is respected. There is no `-march=native`, because CRC32C picks its instructions at run time.
"""

import gc
import itertools
import math
import multiprocessing
import os
import re
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext

if sys.platform in ("win32", "cygwin", "msys"):
    raise SystemExit(
        "NoKV does not run on Windows itself. Install it in WSL, the Windows Subsystem for Linux (`wsl --install`)."
    )

gc.set_threshold(200_000)  # Cython would spend a quarter of its time in the garbage collector

DEBUG = os.environ.get("NOKV_DEBUG_EXT") == "1"
SANITIZE = os.environ.get("NOKV_SANITIZE") == "1"
PORTABLE = os.environ.get("NOKV_PORTABLE") == "1"
FREE_THREADED = bool(sysconfig.get_config_var("Py_GIL_DISABLED"))

SOURCES = sorted(Path("nokv/_ext").glob("*/*.pyx"))
HEADERS = sorted(str(header) for header in Path("nokv/_ext").glob("*/*.h"))  # Cython knows the .pxd files
if not SOURCES:
    raise SystemExit(
        "nokv/_ext holds no .pyx files: this copy of the source is incomplete, and nokv cannot work without them"
    )

# Cython generates this module. It holds the support code, such as memory views, that the others would each repeat.
RUNTIME = "nokv._ext.runtime.utility"

# The default is -O2. A module's own entry overrides that of its group.
LEVELS = {
    # Every record of a view or a scan, every pipelined Redis command, or every Raft entry passes through these.
    "-O2": """
        typed.arrays typed.entries typed.fields typed.kinds typed.parts typed.rows typed.shapes cluster.command
        cluster.mvcc cluster.raftcodec redis.dispatch redis.heads redis.keyspace redis.parser redis.ranks redis.replies
        redis.unit redis.uses
    """,
    # These spend their time in the interpreter. -O2 would take 1.4 times as long to compile them.
    "-O1": """
        runtime.* cluster.* redis.* rpc.* text.* threads.* typed.* base.budget base.fields base.pending base.rows
        db.inline db.transaction read.probe shared.controlpage shared.sweep sst.salvage sst.sample sst.table
        sst.tablefile sst.valuefile
    """,
    # These wrap system calls, or run once for each file.
    "-Og": """
        base.disk base.guard base.prefault sst.tableproperties threads.process threads.scheduling
        threads.watchdog
    """,
}

# Cython marks the functions that initialize a module as small code. Clang has neither option.
GCC_FLAGS = ['-DCYTHON_SMALL_CODE=__attribute__((cold,optimize("O0")))', "-ftrack-macro-expansion=0"]
# With GCC's default limit, many `cdef inline` functions remain calls, which slows scans by a tenth.
GCC_O2_FLAGS = ["--param=max-inline-insns-single=300"]
# These passes take time, and find little in Cython's output. Jump threading is not among them, because the
# modules that read tables would run about a fifth more instructions without it.
SKIPPED_PASSES = ("gcse", "ipa-icf", "rerun-cse-after-loop", "schedule-insns2", "tree-tail-merge")
GCC_O2_FLAGS += [f"-fno-{name}" for name in SKIPPED_PASSES]

# The Python code of the servers and of their client relies on the GIL, so importing one of these modules enables it.
NEED_THE_GIL = ("cluster", "redis", "rpc")

DIRECTIVES = {
    "language_level": 3,
    "binding": False,
    "embedsignature": True,
    "auto_pickle": False,
    "boundscheck": DEBUG,
    "wraparound": False,
    "initializedcheck": DEBUG,
    "cdivision": True,
    "emit_code_comments": DEBUG,
}

compile_args = ["-DCYTHON_COMPRESS_STRINGS=0"]
link_args: list[str] = []
if sys.platform == "linux":
    compile_args.append("-fno-plt")  # one jump less in each call of the interpreter and of memcpy
if "-flto" in (sysconfig.get_config_var("CFLAGS") or ""):  # as in conda's Python; each module is a single file
    compile_args.append("-fno-lto")
if PORTABLE:
    compile_args.append("-DNOKV_PORTABLE")
if SANITIZE:
    compile_args += ["-fsanitize=address,undefined", "-fno-omit-frame-pointer", "-fno-sanitize-recover=undefined"]
    link_args += ["-fsanitize=address,undefined"]
if DEBUG or SANITIZE:
    compile_args += ["-g1", "-Wall", "-Wno-unused-function", "-Wno-unused-variable"]
else:
    compile_args += ["-g0", "-Wno-all", "-Wno-sign-compare"]  # the analyses behind the warnings take time
    link_args += ["-Wl,-x" if sys.platform == "darwin" else "-Wl,--strip-all"]
compile_args.append("-UNDEBUG" if DEBUG else "-DNDEBUG")  # the interpreter's own flags bring -DNDEBUG


def usable_processors(root: Path = Path("/")) -> int:
    """Return the number of processors that this process may use, by its affinity and its control groups' quotas.

    Each worker takes about 200 MB, so one for each processor of a large host would exceed a container's memory. The
    Makefile calls this too. It cannot share the code of nokv/env/processor.py, because nokv is not built yet.
    """

    def words(path: Path) -> list[str]:
        try:
            return path.read_text("utf-8", "surrogateescape").split()
        except OSError:
            return []

    counts = [len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1]
    for line in words(root / "proc/self/cgroup"):
        controllers, _, name = line.partition(":")[2].partition(":")
        own = Path(name.lstrip("/"))
        for group in (root / "sys/fs/cgroup" / controllers / folder for folder in (own, *own.parents)):
            quota = words(group / "cpu.max") or words(group / "cpu.cfs_quota_us") + words(group / "cpu.cfs_period_us")
            if len(quota) == 2 and all(word.isdigit() and int(word) for word in quota):
                counts.append(math.ceil(int(quota[0]) / int(quota[1])))
    return min(counts)


def optimization(name: str, *, gcc: bool) -> list[str]:
    if any(flag.startswith("-O") for flag in os.environ.get("CFLAGS", "").split()):
        return []
    if SANITIZE:
        return ["-Og"]  # with the sanitizers, -O1 compiles twice as long
    _, _, group, module = name.split(".")
    levels = {entry: level for level, entries in LEVELS.items() for entry in entries.split()}
    level = levels.get(f"{group}.{module}") or levels.get(f"{group}.*", "-O2")
    if not gcc:
        return [level]
    return [level, *GCC_FLAGS, *(GCC_O2_FLAGS if level == "-O2" else ())]


def with_engine_lock(code: str) -> str:
    """Make each function of Cython's output that Python can call hold the engine lock (nokv/_ext/runtime/lock.h)."""

    def functions(name: str) -> re.Pattern[str]:
        # Indentation shows neither end of a function, because Cython also counts the braces in character literals.
        head = rf" *(?:CYTHON_UNUSED )?static [^;(]*\b({name})\([^;{{]*\{{"
        return re.compile(rf"^({head})$(.*?/\* function exit code \*/)", re.M | re.S)

    # A function that calls lock_now() takes the lock itself, so its wrapper must not.
    bodies = functions(r"__pyx_pf_\w+")
    later = [name for _, name, body in bodies.findall(code) if "nokv_lock_now()" in body]
    code = bodies.sub(lambda f: f"{f[1]} NOKV_LOCKED_LATER{f[3]}" if f[2] in later else f[0], code)

    entry = r"__pyx_(?:pw|gb)_\w+"  # the wrappers of functions, methods and properties, and the bodies of generators
    entries = functions(entry)
    if missed := set(re.findall(rf"\b{entry}", code)) - {name for _, name, _ in entries.findall(code)}:
        raise SystemExit(f"this version of Cython defines {min(missed)} in an unknown way")
    code = entries.sub(lambda f: f[0] if any(f"{n}(" in f[3] for n in later) else f"{f[1]} NOKV_LOCKED{f[3]}", code)

    # Cython locks an object for each access to a public attribute. Waiting for that lock would release ours.
    code = functions(r"__pyx_pf_\w+__(?:get|set|del)__").sub(
        lambda found: re.sub(r"__Pyx_PyCriticalSection\b.*;|__Pyx_PyCriticalSection_.*;", "", found[0]), code
    )

    start = r"\(PyObject \*__pyx_pyinit_module\)\n#endif\n\{"
    code, count = re.subn(start, r"\g<0> if (nokv_find_lock() < 0) return -1; NOKV_LOCKED", code)
    if count != 1 or ("__pyx_pf_" in code and "__pyx_pw_" not in code):
        raise SystemExit("this version of Cython generates code that setup.py cannot make safe without the GIL")
    return code.replace('#include "Python.h"', '#define NOKV_ENGINE_LOCK\n#include "lock.h"', 1)


def correct_list_appends(sources: list[Path]) -> None:
    """If a list comprehension runs out of memory, Cython 3.3 releases the item twice. Leave that to the caller."""
    faulty = r"(result = PyList_Append\(list, x\);\s+)(?=Py_DECREF\(x\);)"
    definitions = corrections = 0
    for source in sources:
        code, count = re.subn(faulty, r"\1if (result == 0) ", source.read_text("utf-8"))
        if count:
            source.write_text(code, "utf-8")
        definitions += len(re.findall(r"int __Pyx_ListComp_AppendAndDecref\([^;{]*\{", code))
        corrections += code.count("if (result == 0) Py_DECREF(x);")
    if not definitions or corrections != definitions:
        raise SystemExit("this version of Cython appends to lists in a way that setup.py does not know how to correct")


def extension(name: str, source: str) -> Extension:
    declared = FREE_THREADED and name.split(".")[2] not in NEED_THE_GIL
    return Extension(
        name,
        [source],
        include_dirs=["nokv/_ext/base", "nokv/_ext/threads"],
        define_macros=[("CYTHON_FREETHREADING_COMPATIBLE", "1")] if declared else [],
        depends=HEADERS,
        extra_compile_args=list(compile_args),
        extra_link_args=link_args,
    )


class BuildExtensions(build_ext):
    """Compiles in parallel. An editable install takes the extensions that `build_ext --inplace` has already made."""

    def finalize_options(self) -> None:
        super().finalize_options()
        self.parallel = self.parallel or usable_processors()
        self._numbers = itertools.count(1)

    def build_extensions(self) -> None:
        """Run Cython first. It runs only here, because an installer also runs this file twice to read the metadata."""
        from Cython.Build import cythonize

        can_fork = sys.platform == "linux" and not PORTABLE  # The system libraries of macOS do not survive a fork.
        multiprocessing.set_start_method("fork" if can_fork else "spawn", force=True)
        translated = cythonize(
            self.extensions,
            nthreads=self.parallel,
            shared_utility_qualified_name=RUNTIME,
            compiler_directives=DIRECTIVES,
        )
        sources = {ext.name: ext.sources for ext in translated}
        version = subprocess.run([*self.compiler.compiler_so, "--version"], capture_output=True, text=True).stdout
        for ext in self.extensions:
            ext.sources = sources[ext.name]
            ext.extra_compile_args += optimization(ext.name, gcc="Free Software Foundation" in version)
        correct_list_appends([Path(ext.sources[0]) for ext in self.extensions])
        super().build_extensions()

    def build_extension(self, ext: Extension) -> None:
        built = Path(*ext.name.split(".")).with_name(Path(self.get_ext_filename(ext.name)).name)
        needs = [*ext.sources, *ext.depends]
        if self.editable_mode and built.exists() and all(os.path.getmtime(n) <= built.stat().st_mtime for n in needs):
            target = Path(self.get_ext_fullpath(ext.name))
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(built, target)
            return
        if FREE_THREADED and ext.name != RUNTIME:
            source = Path(ext.sources[0])
            locked = Path(self.build_temp, f"{ext.name}.c")
            locked.parent.mkdir(parents=True, exist_ok=True)
            locked.write_text(with_engine_lock(source.read_text("utf-8")), "utf-8")
            shutil.copystat(source, locked)  # so that an unchanged module is not compiled again
            ext.sources = [str(locked)]
            ext.include_dirs += [str(source.parent), "nokv/_ext/runtime"]
        sys.stdout.write(f"[{next(self._numbers):2}/{len(self.extensions)}] Compiling {ext.name}\n")
        sys.stdout.flush()
        super().build_extension(ext)


if __name__ == "__main__":  # A spawned worker of Cython imports this file too.
    setup(
        cmdclass={"build_ext": BuildExtensions},
        ext_modules=[
            extension(RUNTIME, RUNTIME.replace(".", "/") + ".c"),
            *(extension(".".join(path.with_suffix("").parts), str(path)) for path in SOURCES),
        ],
    )

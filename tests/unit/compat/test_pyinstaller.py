"""Programs that are frozen with PyInstaller."""

import re
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

import nokv
from nokv.compat.pyinstaller import hook_directories

PROGRAM = """
import os, warnings, nokv
warnings.simplefilter("error", RuntimeWarning)
print("started", flush=True)
for shared in (False, True):
    with nokv.open(f"data-{shared}", shared=shared, compression="zstd") as db:
        db.put_many([(b"%d" % n, b"value" * 100) for n in range(1000)])
        db.compact()
        with db.transaction() as txn:
            txn.put(b"a", txn.get(b"1"))
        assert len(list(db.scan())) == 1001
        assert not shared or db.stats()["shared"]["holder_pid"] not in (0, os.getpid())
with nokv.Cache("cache") as cache:
    cache["a"] = {1}
    print(cache["a"])
"""


def test_the_hook_names_the_compiled_modules_and_all_that_they_import():
    hidden = runpy.run_path(f"{hook_directories()[0]}/hook-nokv.py")["hiddenimports"]
    wanted = {"nokv._ext.runtime.utility"}
    for source in Path(nokv.__path__[0], "_ext").glob("*/*.pyx"):
        wanted.add(f"nokv._ext.{source.parent.name}.{source.stem}")
        for found in re.finditer(
            r"^ *(?:import ([\w.]+)(?: as \w+)?(?: *#.*)?$|from ([\w.]+) import )", source.read_text(), re.M
        ):
            wanted.add(found[1] or found[2])
    assert wanted <= {*hidden, *(name.rpartition(".")[0] for name in hidden)}


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("form", ["--onedir", "--onefile"])
def test_a_frozen_program_opens_databases_and_starts_a_helper(tmp_path, form):
    (tmp_path / "app.py").write_text(PROGRAM)
    source = Path(nokv.__path__[0]).parent  # PyInstaller cannot follow an editable install
    subprocess.run([sys.executable, "-m", "PyInstaller", form, "--paths", source, "app.py"], cwd=tmp_path, check=True)
    program = tmp_path / ("dist/app/app" if form == "--onedir" else "dist/app")
    assert subprocess.run([program], cwd=tmp_path, stdout=subprocess.PIPE, check=True).stdout == b"started\n{1}\n"

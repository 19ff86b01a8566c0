"""Compiled code that goes through `keys()` reads current values, although it has no frames, like `dict(db)`."""

import importlib
import os
import subprocess
import sys
from itertools import chain, repeat, tee
from operator import methodcaller

import pytest

import nokv

SOURCE = """
def loop(db, write, other):
    return [write(key) or other[key] for key in db.keys()]

def listed(db, write, other):
    return [write(key) or other[key] for key in list(db.keys())]

def ordered(db, write, other):
    return [write(key) or other[key] for key in sorted(db.keys())]

def iterated(db, write, other):
    keys = iter(db.keys())
    return [write(key) or other[key] for key in keys]

def like_a_copy(db, write, other):
    return [write(key) or other[key] for key in list(iter(db.keys()))]
"""
OLD = {b"first": b"old", b"second": b"old"}


@pytest.fixture(params=["raw", "typed"])
def db(request, tmp_path):
    with nokv.open(tmp_path / "db") as db:
        db.update(OLD)
        yield db if request.param == "raw" else db.typed(key=bytes, value=bytes)


def test_a_loop_of_builtins(db):
    written, read = tee(chain.from_iterable(map(methodcaller("keys"), [db])))
    steps = list(zip(map(db.put, written, repeat(b"new")), map(db.__getitem__, read), strict=True))
    assert [value for _, value in steps] == [b"new", b"new"]


@pytest.fixture(scope="module")
def compiled(tmp_path_factory):
    folder = tmp_path_factory.mktemp("compiled")
    (folder / "compiled_loops.pyx").write_text(SOURCE)
    command = [sys.executable, "-m", "Cython.Build.Cythonize", "-3", "-i", "compiled_loops.pyx"]
    subprocess.run(command, cwd=folder, env={**os.environ, "CFLAGS": "-O0"}, check=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        return importlib.import_module("compiled_loops")


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("name", ["loop", "listed", "ordered", "iterated", "like_a_copy"])
def test_code_that_cython_has_compiled(compiled, db, name):
    def in_a_transaction(key):
        getattr(db, "raw", db).run(lambda txn: txn.put(key, b"committed"))

    function = getattr(compiled, name)
    other = db.family("other", create=True)
    other.update(dict.fromkeys(OLD, b"other"))
    assert function(db, lambda key: None, other) == [b"other"] * 2
    assert function(db, lambda key: db.__setitem__(key, b"new"), db) == [b"new"] * 2
    if name != "like_a_copy":
        assert function(db, in_a_transaction, db) == [b"committed"] * 2
    with pytest.raises(KeyError):
        function(db, db.__delitem__, db)

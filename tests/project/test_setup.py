"""setup.py corrects Cython's output, and must stop the build if that output is no longer what it expects."""

import ast
import re
from pathlib import Path

import pytest

APPEND = """static int __Pyx_ListComp_AppendAndDecref(PyObject* list, PyObject* x) {
    int result = PyList_Append(list, x);
    Py_DECREF(x);
    return result;
}
"""


def corrected(tmp_path, code):
    setup = ast.parse((Path(__file__).parents[2] / "setup.py").read_text())  # Running all of it has side effects.
    setup.body = [node for node in setup.body if getattr(node, "name", "") == "correct_list_appends"]
    names = {"Path": Path, "re": re}
    exec(compile(setup, "setup.py", "exec"), names)  # noqa: S102
    source = tmp_path / "module.c"
    source.write_text(code)
    names["correct_list_appends"]([source])
    return source.read_text()


def test_a_list_append_is_corrected_once(tmp_path):
    once = corrected(tmp_path, APPEND)
    assert once == APPEND.replace("Py_DECREF", "if (result == 0) Py_DECREF")
    assert corrected(tmp_path, once) == once


@pytest.mark.parametrize(("old", "new"), [("result", "status"), ("Py_DECREF", "Py_XDECREF"), ("AndDecref", "Steal")])
def test_an_unknown_list_append_stops_the_build(tmp_path, old, new):
    with pytest.raises(SystemExit, match="does not know how"):
        corrected(tmp_path, APPEND.replace(old, new))

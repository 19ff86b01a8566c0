"""Nothing imports a test module, so that each can be read, changed or deleted by itself."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
# A pattern also finds the imports of programs that a test keeps in a string, and is far quicker than the parser.
IMPORT = re.compile(r"^[ \t]*(?:from +(?:tests\b|\.)[\w.]* +import +(?:\([^)]*\)|.*)|import +tests\..*)", re.MULTILINE)


def imported_tests(source):
    statements = (re.sub("#.*", "", statement) for statement in IMPORT.findall(source))
    return [name for statement in statements for name in re.findall(r"\btest_\w+", statement)]


@pytest.mark.parametrize(
    "source",
    [
        "from tests.unit.test_a import b",
        "from tests.unit import b, test_a",
        "from tests.unit import (\n    b,\n    test_a,\n)",
        "def f():\n    from .test_a import b",
        "from . import test_a",
        "import tests.unit.test_a as a",
    ],
)
def test_each_form_of_import_is_found(source):
    assert imported_tests(source) == ["test_a"]


def test_no_module_imports_a_test_module():
    paths = [path for folder in ("tests", "bench", "scripts") for path in (ROOT / folder).rglob("*.py")]
    assert len(paths) > 100
    found = {str(path.relative_to(ROOT)): names for path in paths if (names := imported_tests(path.read_text("utf-8")))}
    assert not found, "move what these modules need into a helper module"

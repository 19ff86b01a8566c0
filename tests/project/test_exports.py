"""Only public modules, and modules that pass on the names of another, have an `__all__`. Ruff has no rule for this."""

import ast
from pathlib import Path

from tests.compat.surface import MODULES

ROOT = Path(__file__).resolve().parents[2]
PUBLIC = {*MODULES, "nokv.backup.restore", "nokv.backup.prune", "nokv.local.pytest_plugin"}


def passes_names_on(source):
    statements = ast.parse(source).body
    imported = {
        name.asname or name.name for each in statements if isinstance(each, ast.ImportFrom) for name in each.names
    }
    assignments = (each for each in statements if isinstance(each, ast.Assign))
    listed = next(each.value for each in assignments if ast.unparse(each.targets[0]) == "__all__")
    return not imported.isdisjoint(ast.literal_eval(listed))


def test_internal_modules_do_not_list_their_names():
    needless = []
    for path in (*ROOT.glob("nokv/**/*.py"), *ROOT.glob("shell/nokv_shell/**/*.py")):
        module = ".".join(path.relative_to(ROOT).with_suffix("").parts)
        is_public = path.name == "__init__.py" or module in PUBLIC or path.parent == ROOT / "nokv/compat"
        source = path.read_text()
        if not is_public and "\n__all__ = " in source and not passes_names_on(source):
            needless.append(module)
    assert needless == []

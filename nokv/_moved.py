"""Keeps the former names of renamed packages importable, for programs that were written against earlier releases."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType

__all__ = ["FormerNames"]

PRESENT_NAMES = {
    "nokv.admin": "nokv.control_clients",
    "nokv.migrate": "nokv.promotion",
    "nokv.operator": "nokv.maintenance",
    "nokv.promotion": "nokv.local.promote",
}
"""The present name of each package. `nokv.promotion` still exists, so only the modules that it lacks get here."""


class FormerNames:
    """An import finder and loader that gives a module under its former name.

    It follows Python's own finders in `sys.meta_path`, so it sees only the imports that those cannot satisfy. A former
    package is empty, so each of its modules is also found here. Both names then refer to one module, with one set of
    classes.
    """

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name in PRESENT_NAMES:
            return ModuleSpec(name, None, is_package=True)
        package, _, module = name.rpartition(".")
        if package not in PRESENT_NAMES:
            return None
        present = import_module(PRESENT_NAMES[package])
        found = PathFinder.find_spec(f"{present.__name__}.{module}", present.__path__)
        return None if found is None else ModuleSpec(name, self, loader_state=found.name)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Let the import system create a placeholder, which `exec_module` replaces."""

    def exec_module(self, placeholder: ModuleType) -> None:
        """Put the real module into `sys.modules`, from which the import system takes its result."""
        assert placeholder.__spec__ is not None
        sys.modules[placeholder.__name__] = import_module(placeholder.__spec__.loader_state)


sys.meta_path.append(FormerNames())

"""Sets the knobs of a child process. Python runs this file at start-up, because `knobs` puts its folder on the path.

A knob is set right after its module is loaded, before another module can copy it. No module is loaded for its sake.
"""

import json
import os
import sys
from importlib.machinery import PathFinder

VARIABLE = "NOKV_TEST_KNOBS"


def exchange(module, constant, value):
    """Set a Python constant, or a C variable that the module lists in `_KNOBS`, and return its previous value."""
    address = vars(module).get("_KNOBS", {}).get(constant)
    if address is None:
        previous = getattr(module, constant)
        setattr(module, constant, value)
        return previous
    import ctypes

    variable = ctypes.c_int64.from_address(address)
    previous, variable.value = variable.value, value
    return previous


class Finder:
    def __init__(self, values):
        self._modules = {}
        for name, value in values.items():
            module, _, constant = f"nokv.{name}".rpartition(".")
            self._modules.setdefault(module, {})[constant] = value

    def find_spec(self, name, path, target=None):
        if name not in self._modules:
            return None
        spec = PathFinder.find_spec(name, path)
        execute = spec.loader.exec_module

        def execute_and_set(module):
            execute(module)
            for constant, value in self._modules[name].items():
                exchange(module, constant, value)

        spec.loader.exec_module = execute_and_set
        return spec


if __name__ == "sitecustomize":
    sys.meta_path.insert(0, Finder(json.loads(os.environ.get(VARIABLE, "{}"))))

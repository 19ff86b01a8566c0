"""Reads the product's source to find the copies of a constant, and the uses that a new value would not reach."""

import ast
import re
from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from pathlib import Path

import nokv

_IMPORT = re.compile(r"\nfrom (nokv[\w.]*) import (\([^)]*\)|.*)")
_CONSTANT = re.compile(r"\b_?[A-Z][A-Z0-9_]+\b")


def split(name: str) -> tuple[str, str]:
    """Return the module and the constant of a knob."""
    module, _, constant = f"nokv.{name}".rpartition(".")
    return module, constant


def importers(module: str, constant: str) -> list[str]:
    """Return the modules that copy the constant with `from ... import`, directly or from another copy."""
    direct = _imports().get((module, constant), [])
    return [*direct, *(indirect for importer in direct for indirect in importers(importer, constant))]


def obstacles(name: str) -> list[str]:
    """Return the reasons why setting this knob would have no effect, or only a partial one."""
    module, constant = split(name)
    namespace = vars(import_module(module))
    compiled = constant in namespace.get("_KNOBS", {})
    if not compiled and not isinstance(namespace.get(constant), int | float):
        return ["it is neither a number of its module nor listed in its _KNOBS"]
    if origins := [origin for (origin, each), found in _imports().items() if each == constant and module in found]:
        return [f"it is a copy from {origins[0]}"]
    if module not in _sources():  # a wheel may lack the source of a compiled module
        return []
    declaration = rf'\n(cdef |    )(Py_ssize_t|size_t|u?int64_t) {constant}( = |\n| +#| ")'  # also one of a C header
    if compiled and not re.search(declaration, _declarations(module)):
        return ["it is not a C variable of 64 bits"]

    holders = [module, *importers(module, constant)]
    qualified = f"{module.rpartition('.')[2]}.{constant}"
    uses = [(holder, constant) for holder in holders]
    uses += [(other, qualified) for other, (_, text) in _sources().items() if qualified in text]
    found = [f"{user} reads it when it is imported" for user, word in uses if word in _words(user)[0]]
    if not any(word in _words(user)[1] for user, word in uses):
        found.append("no function reads it")
    return found


@cache
def _sources() -> dict[str, tuple[str, str]]:
    """Return the suffix and the text of each module."""
    root = Path(nokv.__path__[0])
    sources = {}
    for path in root.rglob("*.py*"):
        if path.suffix in (".py", ".pyx"):
            module = ".".join(("nokv", *path.relative_to(root).with_suffix("").parts)).removesuffix(".__init__")
            sources[module] = (path.suffix, path.read_text("utf-8"))
    return sources


def _declarations(module: str) -> str:
    """Return the source of a compiled module, after its .pxd file, which declares the variables that it shares."""
    _, source = _sources()[module]
    shared = Path(nokv.__path__[0]).joinpath(*module.split(".")[1:]).with_suffix(".pxd")
    return (shared.read_text("utf-8") if shared.exists() else "") + source


@cache
def _imports() -> dict[tuple[str, str], list[str]]:
    found = defaultdict(list)
    for importer, (_, text) in _sources().items():
        for module, names in _IMPORT.findall(text):
            for constant in _CONSTANT.findall(names):
                found[module, constant].append(importer)
    return dict(found)


@cache
def _words(module: str) -> tuple[set[str], set[str]]:
    """Return the names that a module reads while it is imported, and those that its functions read."""
    suffix, text = _sources()[module]
    early: set[str] = set()
    late: set[str] = set()
    for word, in_function in _python_reads(ast.parse(text), False) if suffix == ".py" else _cython_reads(text):
        (late if in_function else early).add(word)
    return early, late


def _python_reads(node: ast.AST, in_function: bool) -> Iterator[tuple[str, bool]]:
    if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load):
        yield node.id, in_function
    elif isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
        yield f"{node.value.id}.{node.attr}", in_function
    elif isinstance(node, ast.alias) and node.asname not in (None, node.name):  # a copy that `importers` cannot set
        yield node.name, in_function
    body = node.body if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda) else []
    for child in ast.iter_child_nodes(node):
        in_body = child in body if isinstance(body, list) else child is body
        yield from _python_reads(child, in_function or in_body)


def _cython_reads(text: str) -> Iterator[tuple[str, bool]]:
    """Like `_python_reads`, by patterns: assignments at the left margin and signatures run during the import."""
    code = re.sub(r'"""[\s\S]*?"""|#.*|\n_KNOBS = \{[^}]*\}', "", _IMPORT.sub("", text))
    early = re.compile(r"^\w[^=(\n]* = (.*)|^ *c?p?def [^=(\n]*\(([^)]*)\)", re.MULTILINE)
    for word in _CONSTANT.findall(" ".join(value + parameters for value, parameters in early.findall(code))):
        yield word, False
    for word in _CONSTANT.findall(early.sub("", code)):
        yield word, True

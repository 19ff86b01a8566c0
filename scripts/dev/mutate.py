"""Mutation testing of the transaction code: changes one expression or statement at a time, and runs the tests.

    python scripts/dev/mutate.py --count 100 --seed 1 [--seconds 30] [--only steps.py]

A mutant that no test notices needs a test, or shows code that can be deleted. The exit code is 1 if fewer than
`--percent` of the mutants are caught.

The tests are collected once, and run once to learn which statements each of them executes. For each mutant a forked
child replaces the code of one function in memory, and runs the tests that execute the changed statement.
No file is changed. Tests that start servers do not see a mutant, so the result is a lower bound for the gate.
"""

import argparse
import ast
import builtins
import copy
import gc
import hashlib
import importlib
import json
import os
import random
import select
import signal
import sys
import time
import traceback
from collections import Counter
from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any

import pytest
from _pytest.runner import runtestprotocol

ROOT = Path(__file__).resolve().parents[2]
SOURCES = (
    "nokv/client/txn/*.py",
    "nokv/cluster/mvcc/*.py",
    *(
        f"nokv/cluster/raftstore/{part}.py"
        for part in ("data/*", "garbage", "locks/*", "meta/*", "replica/*", "watch/*")
    ),
)
TESTS = ("tests/unit/client", "tests/unit/cluster/mvcc", "tests/unit/cluster/raftstore", "tests/sim", "tests/fuzz")
MARKS = "(not long or (sample and long(ci=True))) and not e2e"
OTHER_SIMULATORS = ("backup_sim", "raft_sim", "control_sim", "etcd_sim", "lease_exploration")
SWAPS: dict[type, type] = {
    ast.Lt: ast.LtE, ast.LtE: ast.Lt, ast.Gt: ast.GtE, ast.GtE: ast.Gt, ast.Eq: ast.NotEq, ast.NotEq: ast.Eq,
    ast.Is: ast.IsNot, ast.IsNot: ast.Is, ast.In: ast.NotIn, ast.NotIn: ast.In, ast.And: ast.Or, ast.Or: ast.And,
    ast.Add: ast.Sub, ast.Sub: ast.Add, ast.Mult: ast.FloorDiv, ast.FloorDiv: ast.Mult, ast.Div: ast.Mult,
    ast.BitOr: ast.BitAnd, ast.BitAnd: ast.BitOr, ast.LShift: ast.RShift, ast.RShift: ast.LShift,
}  # fmt: skip
NEARBY_LINES = 15
OPPOSITES = {"min": "max", "max": "min", "any": "all", "all": "any"}


@dataclass(slots=True)
class Mutant:
    path: str
    statement: ast.stmt
    node: ast.AST
    replacement: ast.AST

    @property
    def place(self) -> str:
        return f"{self.path}:{self.statement.lineno}"

    def __str__(self) -> str:
        before, after = (ast.unparse(node).partition("\n")[0][:110] for node in (self.node, self.replacement))
        return f"{self.path}:{vars(self.node)['lineno']}:{vars(self.node)['col_offset']}: {before}  ->  {after}"


# -- the mutants ------------------------------------------------------------------------------------------------------
def _blocks(node: ast.AST) -> Iterator[list[ast.stmt]]:
    for _, value in ast.iter_fields(node):
        if isinstance(value, list) and value and isinstance(value[0], ast.stmt):
            yield value


def _statements(tree: ast.AST) -> Iterator[ast.stmt]:
    """Yield the statements inside functions."""
    functions = [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
    found = {id(one): one for function in functions for top in function.body for one in ast.walk(top)}
    return (one for one in found.values() if isinstance(one, ast.stmt))


def _expressions(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the expressions of one statement, without annotations and the text of messages."""
    for name, value in ast.iter_fields(node):
        for child in value if isinstance(value, list) else [value]:
            skipped = name in ("annotation", "returns") or isinstance(child, ast.stmt | ast.JoinedStr)
            if isinstance(child, ast.AST) and not skipped:
                yield child
                yield from _expressions(child)


def _changed(node: ast.AST, **fields: Any) -> ast.AST:
    changed = copy.copy(node)
    vars(changed).update(fields)
    return changed


def _replacements(node: ast.AST) -> Iterator[ast.AST]:
    match node:
        case ast.Compare(ops=ops):
            for at, op in enumerate(ops):
                yield _changed(node, ops=[*ops[:at], SWAPS[type(op)](), *ops[at + 1 :]])
        case ast.BoolOp(op=op) | ast.BinOp(op=op) | ast.AugAssign(op=op) if type(op) in SWAPS:
            yield _changed(node, op=SWAPS[type(op)]())
        case ast.UnaryOp(op=ast.Not(), operand=operand):
            yield operand
        case ast.Constant(value=bool(value)):
            yield _changed(node, value=not value)
        case ast.Constant(value=int(value)):
            yield _changed(node, value=value + 1)
        case ast.Call(func=ast.Name(id=name) as function) if name in OPPOSITES:
            yield _changed(node, func=_changed(function, id=OPPOSITES[name]))
        case ast.If(test=test) | ast.IfExp(test=test) if not isinstance(test, ast.Compare | ast.UnaryOp):
            yield _changed(node, test=ast.UnaryOp(ast.Not(), test))
        case ast.Expr(value=ast.Call() | ast.Await()) | ast.Raise() | ast.Break() | ast.Continue() | ast.Delete():
            yield ast.Pass()
        case ast.Assign(targets=[ast.Attribute() | ast.Subscript()]):
            yield ast.Pass()


def mutants_of(path: str, tree: ast.Module) -> Iterator[Mutant]:
    for statement in _statements(tree):
        if isinstance(statement, ast.Assert) or ast.unparse(statement).startswith("logger."):
            continue
        for node in (statement, *_expressions(statement)):
            for replacement in _replacements(node):
                yield Mutant(path, statement, node, replacement)


# -- changing code in memory ------------------------------------------------------------------------------------------
def _codes(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _codes(constant)


def compiled(path: str, tree: ast.Module) -> CodeType:
    return compile(ast.fix_missing_locations(tree), str(ROOT / path), "exec")


def install(module: CodeType, functions: list[FunctionType]) -> None:
    """Give the functions of a module their code from `module`."""
    codes = {(code.co_qualname, code.co_firstlineno): code for code in _codes(module)}
    for function in functions:
        old = function.__code__
        if old.co_filename == module.co_filename and (new := codes.get((old.co_qualname, old.co_firstlineno))):
            function.__code__ = new if new.co_freevars == old.co_freevars else old


def mutated(tree: ast.Module, mutant: Mutant) -> ast.Module:
    return copy.deepcopy(tree, {id(mutant.node): mutant.replacement})


def traced(path: str, tree: ast.Module) -> ast.Module:
    """Return a tree in which each statement inside a function first reports its place."""
    tree = copy.deepcopy(tree)
    inside = {id(statement) for statement in _statements(tree)}
    for block in [block for node in ast.walk(tree) for block in _blocks(node) if id(block[0]) in inside]:
        calls = [ast.parse(f"_executes('{path}:{one.lineno}')").body[0] for one in block]
        block[:] = [one for pair in zip(calls, block, strict=True) for one in pair]
    return tree


def in_child(work: Callable[[], Iterator[Any]], limits_s: Iterator[float]) -> Generator[Any]:
    """Yield what `work` yields in a forked child. Stop early if it crashes, or a result takes longer than its limit."""
    reading, writing = os.pipe()
    if (child := os.fork()) == 0:
        try:
            os.setsid()
            for result in work():
                os.write(writing, json.dumps(result).encode() + b"\n")
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(0)
    os.close(writing)
    try:
        data = b""
        for limit_s in limits_s:
            while b"\n" not in data:
                if not select.select([reading], [], [], limit_s)[0] or not (more := os.read(reading, 1 << 20)):
                    return
                data += more
            line, _, data = data.partition(b"\n")
            yield json.loads(line)
    finally:
        os.close(reading)
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)


def passes(item: pytest.Item, following: pytest.Item | None = None) -> bool:
    return not any(report.failed for report in runtestprotocol(item, log=False, nextitem=following))


# -- the run ----------------------------------------------------------------------------------------------------------
class Run:
    """A pytest plugin that takes over once the tests are collected."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.caught = self.tried = 0
        paths = sorted(str(path.relative_to(ROOT)) for pattern in SOURCES for path in ROOT.glob(pattern))
        self._trees = {path: ast.parse((ROOT / path).read_text()) for path in paths}
        self._items: dict[str, pytest.Item] = {}
        self._functions: list[FunctionType] = []
        self._tests: dict[str, tuple[float, set[str]]] = {}  # the duration of each test, and the places it executes
        self._executors: Counter[str] = Counter()  # by place: the number of tests that execute it
        self._catchers: dict[str, Counter[str]] = {}  # by path: the tests that have caught its mutants

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed:
            raise session.Failed("the tests could not be collected")
        for path in self._trees:
            importlib.import_module(path.removesuffix(".py").removesuffix("/__init__").replace("/", "."))
        gc.unfreeze()  # `get_objects` leaves out frozen objects
        self._functions = [one for one in gc.get_objects() if type(one) is FunctionType]
        gc.freeze()
        self._items = {item.nodeid: item for item in session.items}
        print(f"The seed is {self.options.seed}.", flush=True)
        self._measure()
        every = [one for path, tree in self._trees.items() for one in mutants_of(path, tree)]
        every = [one for one in every if not self.options.only or any(part in str(one) for part in self.options.only)]
        if self.options.again:
            lines = self.options.again.read_text().splitlines()
            survivors = {line.partition(" tests: ")[2] for line in lines if line.startswith("SURVIVED")}
            every = [one for one in every if str(one) in survivors]
        drawn = random.Random(self.options.seed).sample(every, min(self.options.count, len(every)))
        for mutant in sorted(drawn, key=lambda one: (one.path, one.statement.lineno)):
            verdict = self._try(mutant)
            self.tried += 1
            self.caught += verdict.startswith("caught")
            print(f"{verdict}: {mutant}", flush=True)
        print(f"{self.caught} of {self.tried} mutants were caught (seed {self.options.seed}, drawn from {len(every)})")
        return True

    def _measure(self) -> None:
        """Learn which statements each test executes. The result is kept until the mutated sources change."""
        digest = hashlib.sha256("".join(ast.dump(one, False, True) for one in self._trees.values()).encode())
        cache = ROOT / "build" / f"mutate-{digest.hexdigest()[:16]}.json"
        known = json.loads(cache.read_text()) if cache.exists() else {}
        new = [item for name, item in self._items.items() if name not in known or known[name][1] is None]

        def work() -> Iterator[Any]:
            places: set[str] = set()
            vars(builtins)["_executes"] = places.add
            for path, tree in self._trees.items():
                install(compiled(path, traced(path, tree)), self._functions)
            for item, following in zip(new, [*new[1:], None], strict=False):
                places.clear()
                began_s = time.monotonic()
                yield item.nodeid, passes(item, following), time.monotonic() - began_s, sorted(places)

        for name, passed, seconds, places in in_child(work, (900.0 for _ in new)):
            known[name] = (seconds, places if passed else None)
        cache.parent.mkdir(exist_ok=True)
        cache.write_text(json.dumps(known))
        for name in self._items:
            seconds, places = known.get(name, (0, None))
            if places is None:
                print(f"left out, because it did not pass while it was traced: {name}")
            else:
                self._tests[name] = (seconds, set(places))
                self._executors.update(places)

    def _try(self, mutant: Mutant) -> str:
        catchers = self._catchers.setdefault(mutant.path, Counter())
        every = [name for name, (_, places) in self._tests.items() if mutant.place in places]
        nearby = [f"{mutant.path}:{mutant.statement.lineno + lines}" for lines in range(-NEARBY_LINES, NEARBY_LINES)]

        def cost(name: str) -> float:
            """Prefer quick tests that execute statements near the mutant which few others do."""
            seconds, places = self._tests[name]
            rarity = sum(1 / self._executors[place] for place in nearby if place in places)
            return (seconds + 0.02) / rarity / (1 + catchers[name])

        every.sort(key=cost)
        spent_s = accumulate((self._tests[name][0] for name in every), initial=0.0)
        names = [name for name, before_s in zip(every, spent_s, strict=False) if before_s < self.options.seconds]
        failed = self._first_failure(compiled(mutant.path, mutated(self._trees[mutant.path], mutant)), names)
        if failed is None:
            return f"SURVIVED {len(names)} of {len(every)} tests"
        if not any(failed in others for others in self._catchers.values()) and self._first_failure(None, [failed]):
            raise pytest.UsageError(f"{failed} also fails without a mutant")
        catchers[failed] += 1
        return f"caught by {failed.rpartition('/')[2][:90]}"

    def _first_failure(self, module: CodeType | None, names: list[str]) -> str | None:
        """Return the first of these tests that fails, crashes or hangs with the code of `module`."""

        def work() -> Iterator[bool]:
            if module is not None:
                install(module, self._functions)
            for name in names:
                yield passes(self._items[name])

        results = in_child(work, (10 + 5 * self._tests[name][0] for name in names))
        with closing(results):
            return next((name for name in names if not next(results, False)), None)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--count", type=int, default=100, help="the number of mutants to draw")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6))
    parser.add_argument("--seconds", type=float, default=600, help="run tests of a mutant for about this long")
    parser.add_argument("--only", action="append", help="draw only mutants whose description contains this text")
    parser.add_argument("--again", type=Path, metavar="FILE", help="draw only the survivors in this earlier output")
    parser.add_argument("--percent", type=float, default=90, help="the share of mutants that must be caught")
    run = Run(parser.parse_args())
    os.chdir(ROOT)
    os.environ["NOKV_TEST_COUNTS"] = "few"  # The tests, and their counts, are a part of those of `make test`.
    sys.path.insert(0, str(ROOT))
    ignored = [f"--ignore=tests/sim/test_{name}.py" for name in OTHER_SIMULATORS]
    code = pytest.main([*TESTS, *ignored, "-qq", "--tb=no", "-m", MARKS, "-p", "no:cacheprovider"], [run])
    return int(code) or int(run.caught * 100 < run.tried * run.options.percent)


if __name__ == "__main__":
    sys.exit(main())

"""The rule of `memoize` holds for late annotations, type parameters, aliases and the newer built-in types."""

import builtins
import subprocess
import sys
from annotationlib import Format, get_annotations
from dataclasses import dataclass, field
from textwrap import dedent
from typing import TYPE_CHECKING, Annotated, cast

import msgspec
import pydantic
import pytest

if TYPE_CHECKING:
    from decimal import Decimal

needs_3_15 = pytest.mark.skipif(sys.version_info < (3, 15), reason="needs Python 3.15")

PROGRAM = """
import sys
import nokv

cache = nokv.Cache("cache")
{}
if __name__ == "__main__":
    print(result, cache.stats()["hits"])
"""


@pytest.fixture
def run(tmp_path):
    """Return a function that runs a program in a new process, and returns its `result` and its number of hits."""

    def run(source):
        (tmp_path / "program.py").write_text(PROGRAM.format(dedent(source)))
        done = subprocess.run([sys.executable, "-B", "program.py"], cwd=tmp_path, capture_output=True, text=True)
        assert not done.stderr
        return done.stdout.strip()

    return run


def passing_on(cache, read, value):
    """Return a memoized function that has captured `value`."""
    return cache.memoize()(lambda: read(value))


# -- annotations
def test_annotations_that_cannot_be_evaluated_still_count(cache):
    def make(kind):
        def price(count: kind) -> Decimal: ...

        return price

    def read(function):
        return get_annotations(function, format=Format.FORWARDREF)["count"].__name__

    for kind in (int, str, int):
        assert cache.memoize()(read)(make(kind)) == passing_on(cache, read, make(kind))() == kind.__name__
    assert cache.stats()["hits"] == 2


def test_ignore_does_not_evaluate_annotations(cache):
    @cache.memoize(ignore=["rate"])
    def price(count: int, rate: Decimal) -> int:
        return count * rate

    assert price(2, 3) == price(2, rate=4) == 6


# -- type parameters and aliases
def test_a_function_that_captures_its_type_parameters_is_cached(run):
    source = """
        from typing import cast

        @cache.memoize()
        def first[T, *Ts, **P](items: list[T]) -> T:
            def pick(*args: *Ts, **kwargs: P.kwargs) -> T:
                return cast(T, items[0])
            return pick()

        result = first([7])
    """
    assert [run(source), run(source)] == ["7 0", "7 1"]


def test_the_bound_of_a_type_parameter_need_not_be_defined(cache):
    @cache.memoize()
    def same[T: Decimal](item: T) -> T:
        return cast(T, item)

    assert same(1) == same(1) == 1
    assert cache.stats()["hits"] == 1


def with_bound(kind):
    def function[T: kind](): ...

    return function


def with_default(kind):
    def function[T = kind](): ...

    return function


def with_alias(kind):
    type Item = kind

    def function(items: list[Item]): ...

    return function


@pytest.mark.parametrize(
    ("make", "read"),
    [
        (with_bound, lambda function: function.__type_params__[0].__bound__.__name__),
        (with_default, lambda function: function.__type_params__[0].__default__.__name__),
        (with_alias, lambda function: function.__annotations__["items"].__args__[0].__value__.__name__),
    ],
)
def test_the_type_parameters_and_aliases_of_a_function_count(cache, make, read):
    for kind in (int, str, int):
        assert cache.memoize()(read)(make(kind)) == passing_on(cache, read, make(kind))() == kind.__name__
    assert cache.stats()["hits"] == 2


def test_an_alias_counts_by_its_value(run):
    source = """
        from typing import Literal

        type Tree[T] = list[Tree[T]] | Literal[{}]

        def describing(alias):
            return cache.memoize()(lambda: str(alias.__value__)[-2])

        result = cache.memoize()(lambda alias: str(alias.__value__)[-2])(Tree) + describing(Tree)()
    """
    assert [run(source.format(number)) for number in (1, 2, 1)] == ["11 0", "22 0", "11 2"]


# -- values
@pytest.mark.parametrize(
    "value",
    [
        "functools.partial(pow, functools.Placeholder, 2)",
        pytest.param("frozendict(read=lambda: 1)", marks=needs_3_15),
    ],
)
def test_processes_share_the_results_for_a_captured_value(run, value):
    source = f"""
        import functools

        result = cache.memoize()(lambda value={value}: bool(value))()
    """
    assert [run(source), run(source)] == ["True 0", "True 1"]


@needs_3_15
def test_a_frozendict_is_a_key_a_value_and_a_result(cache):
    frozendict = builtins.frozendict
    cache[frozendict(a=1, b=2)] = frozendict({1: (2,)})
    assert repr(cache[frozendict(b=2, a=1)]) == "frozendict({1: (2,)})"
    assert [repr(key) for key in cache] == ["frozendict({'a': 1, 'b': 2})"]

    same = cache.memoize()(lambda table: table)
    for table in (frozendict(a=1, b=2), frozendict(b=2, a=1), frozendict(a=1.0, b=2)) * 2:
        assert repr(same(table)) == repr(table)
    assert cache.stats()["hits"] == 4


@needs_3_15
def test_sentinels_of_one_name_share_nothing(cache):
    first, second = builtins.sentinel("MISSING"), builtins.sentinel("MISSING")

    def read(value):
        return value is first

    assert [passing_on(cache, read, value)() for value in (first, second)] == [True, False]


# -- code


def test_the_line_of_a_class_in_a_function_does_not_count(run):
    source = """
        @cache.memoize()
        def rate():
            class Settings:
                rate = {}
            return Settings.rate

        result = rate()
    """
    results = [run("\n" * lines + source.format(rate)) for lines, rate in [(0, 1), (1, 1), (300, 1), (0, 2)]]
    assert results == ["1 0", "1 1", "1 1", "2 0"]


# -- processes
def test_the_workers_of_a_fork_server_share_results_with_their_parent(run):
    source = """
        import multiprocessing

        class Order: ...

        MISSING = sentinel("MISSING") if sys.version_info >= (3, 15) else None

        def price(order: Order, rate=MISSING): ...

        @cache.memoize()
        def process_of(function):
            return multiprocessing.current_process().name

        if __name__ == "__main__":
            process_of(price)
            with multiprocessing.get_context("forkserver").Pool(1) as pool:
                result = pool.apply(process_of, [price])
    """
    assert run(source) == "MainProcess 0"


def test_two_classes_of_one_name_differ_in_the_annotations_of_an_argument(cache):
    def make(unit):
        class Amount:
            currency = unit

        def pay(amounts: list[Amount]): ...

        return pay

    @cache.memoize()
    def currency_of(function):
        return function.__annotations__["amounts"].__args__[0].currency

    assert [currency_of(make(unit)) for unit in ("EUR", "USD")] == ["EUR", "USD"]


@dataclass
class Limit:
    most: int = field(repr=False)


def test_the_metadata_in_the_annotations_of_an_argument_counts_by_its_state(cache):
    def make(most):
        def pay(amount: Annotated[int, Limit(most), pydantic.Field(gt=0), msgspec.Meta(gt=0)]): ...

        return pay

    @cache.memoize()
    def limit_of(function):
        return function.__annotations__["amount"].__metadata__[0].most

    assert [limit_of(make(most)) for most in (1, 2, 1)] == [1, 2, 1]
    assert cache.stats()["hits"] == 1

"""A result belongs to the code, the exact arguments, and the immutable values that a function held when it was
decorated. A nested function or a bound method that holds anything else has results of its own."""

import collections
import contextvars
import dataclasses
import enum
import functools
import itertools
import json
import math
import operator
import os
import random
import sqlite3
import subprocess
import sys
import threading
from contextlib import closing, contextmanager
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from fractions import Fraction
from types import ModuleType, SimpleNamespace

import msgspec
import numpy
import pydantic
import pytest

import nokv
from nokv.cache.memoize import fingerprint
from nokv.compat import diskcache

Level = enum.IntEnum("Level", "low high")
Pair = collections.namedtuple("Pair", "items")


class Text(str):
    pass


class Plain:
    def __init__(self, items):
        self.items = items


@dataclasses.dataclass
class Data:
    items: object = dataclasses.field(compare=False)


class Struct(msgspec.Struct):
    items: object


class Model(pydantic.BaseModel):
    items: object


# The members of a group are equal, or become equal in JSON. A function can tell all of them apart.
LOOKALIKES = [
    [1, 1.0, True, 1 + 0j, Decimal(1), Decimal("1.0"), Fraction(1), Level.low, numpy.uint8(1), numpy.int64(1)],
    [0, 0.0, -0.0, False, None, numpy.float32(0), numpy.float64(0), numpy.bool_(False)],
    ["a", b"a", Text("a"), numpy.str_("a"), numpy.bytes_(b"a"), bytearray(b"a"), "'a'"],
    [date(2026, 1, 1), datetime(2026, 1, 1), datetime(2026, 1, 1, fold=1), datetime(2026, 1, 1, tzinfo=UTC)],
    [numpy.datetime64(text) for text in ("2026", "2026-01", "2026-01-01")],
    [timedelta(1), numpy.timedelta64(1, "D"), numpy.timedelta64(24, "h")],
    [math.nan, -math.nan, "nan"],
    [set(), frozenset(), {1, 2}, frozenset({1, 2}), {1.0, 2}, {"a", "b"}, frozenset("ab")],
    [numpy.zeros(2), numpy.zeros(2, "int64"), numpy.zeros((2, 1))],
]
CONTAINERS = [
    list,
    tuple,
    collections.deque,
    lambda items: collections.deque(items, 100),
    lambda items: dict(enumerate(items)),
    lambda items: dict(reversed(list(enumerate(items)))) | {"a": 1, "b": 2},
    lambda items: dict(enumerate(items)) | {"b": 2, "a": 1},
    lambda items: collections.OrderedDict(enumerate(items)),
    lambda items: collections.defaultdict(list, enumerate(items)),
    lambda items: collections.defaultdict(set, enumerate(items)),
    lambda items: SimpleNamespace(items=items),
    lambda items: Model(items=items),
    *(Pair, Plain, Data, Struct),
]


def draw(rng, depth=0):
    """Return the recipe of a value. Values are the same exactly if their recipes are equal."""
    if depth == 3 or rng.random() < 0.3:
        group = rng.randrange(len(LOOKALIKES))
        return "leaf", group, rng.randrange(len(LOOKALIKES[group]))
    return "container", rng.randrange(len(CONTAINERS)), tuple(draw(rng, depth + 1) for _ in range(rng.randrange(4)))


def vary(rng, recipe):
    """Return a recipe in which one part is replaced by one that looks like it."""
    kind, number, content = recipe
    if kind == "leaf":
        return kind, number, rng.randrange(len(LOOKALIKES[number]))
    if not content or rng.random() < 0.3:
        return kind, rng.randrange(len(CONTAINERS)), content
    place = rng.randrange(len(content))
    return kind, number, (*content[:place], vary(rng, content[place]), *content[place + 1 :])


def build(recipe):
    kind, number, content = recipe
    return LOOKALIKES[number][content] if kind == "leaf" else CONTAINERS[number](list(map(build, content)))


def shape(value):
    """Return the types of a value at every depth."""
    if isinstance(value, dict):
        return type(value), [(shape(key), shape(item)) for key, item in value.items()]
    if isinstance(value, list | tuple | collections.deque):
        return type(value), list(map(shape, value))
    if isinstance(value, Plain | Data | Struct | Model | SimpleNamespace):
        return type(value), shape(value.items)
    return type(value), repr(sorted(map(repr, value)) if isinstance(value, set | frozenset) else value)


NUMBERS = itertools.count()


@dataclasses.dataclass(frozen=True)
class Frozen:
    value: object

    def number(self):
        return next(NUMBERS)

    def __call__(self):
        return next(NUMBERS)


def number_of(_value):
    return next(NUMBERS)


def passing(value):
    return lambda function: functools.wraps(function)(lambda: function(value))


def capturing(value):
    return lambda: (value, next(NUMBERS))[1]


def wrapping(value):
    @functools.wraps(inner := capturing(value))
    def wrapper():
        return inner()

    return wrapper


# Each makes one call that depends on a value. The call returns a new number if it is computed.
CALLS = [
    lambda memoize, value: memoize(lambda _: next(NUMBERS))(value),
    lambda memoize, value: memoize(lambda _: next(NUMBERS))(_=value),
    lambda memoize, value: memoize(lambda _: next(NUMBERS))(capturing(value)),
]
# Each returns a callable that holds a value.
HOLDERS = [
    lambda value: lambda _=value: next(NUMBERS),
    lambda value: lambda *, _=value: next(NUMBERS),
    capturing,
    wrapping,
    lambda value: Frozen(value).number,
    Frozen,
    lambda value: functools.partial(number_of, value),
    lambda value: functools.partial(number_of, _value=value),
    lambda value: functools.cache(capturing(value)),
    lambda value: passing(value)(number_of),
]
DECORATORS = {
    "json": (nokv.Cache, {}, lambda cache: cache.memoize()),
    "pickle": (nokv.Cache, {"serializer": "pickle"}, lambda cache: cache.memoize()),
    "diskcache": (diskcache.Cache, {}, lambda cache: cache.memoize()),
    "JSONDisk": (diskcache.Cache, {"disk": diskcache.JSONDisk}, lambda cache: cache.memoize()),
    "stampede": (diskcache.FanoutCache, {}, lambda cache: diskcache.memoize_stampede(cache, 1e6)),
}


@pytest.fixture(params=DECORATORS)
def memoize(request, memory_path):
    kind, options, decorator = DECORATORS[request.param]
    with kind(memory_path, **options) as cache:
        yield decorator(cache)


@pytest.mark.sample(2)
@pytest.mark.parametrize("seed", range(2))
def test_calls_share_a_result_exactly_if_their_values_are_the_same(memoize, monkeypatch, seed):
    rng, results = random.Random(seed), {}
    monkeypatch.setattr(fingerprint, "COLUMN_ITEMS_MIN", (2, 16)[seed % 2])
    for _ in range(25):
        call, first = rng.choice(CALLS), draw(rng)
        for recipe in 2 * [first, *(vary(rng, first) for _ in range(4))]:
            result = call(memoize, build(recipe))
            assert results.setdefault((call, recipe), result) == result, f"seed {seed}: {recipe} was computed again"
    assert len(set(results.values())) == len(results), f"seed {seed}"


@pytest.mark.parametrize("seed", range(2))
def test_a_hit_has_the_types_of_the_first_result(cache, seed):
    memoize = cache.memoize()
    rng = random.Random(seed)
    recipes = [draw(rng, depth=1) for _ in range(60)]
    value = memoize(lambda number: build(recipes[number]))
    for number, recipe in enumerate(recipes):
        assert shape(value(number)) == shape(value(number)) == shape(build(recipe)), f"seed {seed}"


@pytest.mark.sample(2)
@pytest.mark.parametrize("holder", HOLDERS)
def test_functions_share_results_exactly_if_they_hold_the_same_immutable_values(cache, holder):
    values = [
        1,
        1.0,
        True,
        numpy.uint8(1),
        "a",
        ("a", date.min),
        frozenset("ab"),
        Level.low,
        Frozen(1),
        Frozen(1.0),
        int,
    ]
    results = [cache.memoize(name="one")(holder(value))() for value in 2 * values]
    assert results[: len(values)] == results[len(values) :] and len(set(results)) == len(values)


@pytest.mark.sample(2)
@pytest.mark.parametrize("holder", HOLDERS)
def test_a_function_that_holds_anything_else_has_results_of_its_own(cache, holder):
    for value in ([], ({},), Plain(1), Frozen([]), threading.Lock(), object(), numpy.zeros(1), capturing([])):
        first, second = (cache.memoize(name="one")(holder(value)) for _ in range(2))
        assert first() == first() != second() == second()
    assert cache.stats()["hits"] == 16


def test_ignore_lets_closures_and_methods_share_results(cache):
    closures = [cache.memoize(ignore=["value"])(capturing([])) for _ in range(2)]
    methods = [cache.memoize(ignore=["self"])(Frozen([]).number) for _ in range(2)]
    assert len({function() for function in closures}) == len({function() for function in methods}) == 1


def test_a_variable_that_is_assigned_after_the_decorator_keeps_closures_apart(memoize):
    def closure(name):
        greet = memoize(lambda: customer)
        customer = name
        return greet

    assert [closure(name)() for name in "ab"] == ["a", "b"]


async def test_a_later_change_of_a_captured_value_is_not_noticed(cache):
    calls, count = [], 0

    @cache.memoize()
    async def total():
        nonlocal count
        count += 1
        calls.append(count)
        return len(calls)

    assert [await total(), await total()] == [1, 1]


def test_a_data_frame_that_has_been_read_is_the_same_argument(cache):
    frame = pytest.importorskip("pandas").DataFrame({"price": [1, 2], "name": ["pen", "ink"]})
    total = cache.memoize()(lambda frame: int(frame.price.sum() + frame.loc[0].price + frame["name"].str.len().sum()))
    assert total(frame) == total(frame) == 10 and cache.stats()["hits"] == 1
    frame.loc[0, "price"] = 2
    assert total(frame) == 12


class Offer(pydantic.BaseModel):
    discount: float = 0


def test_a_whole_number_in_a_field_of_another_numeric_type_is_stored(cache):
    offer = cache.memoize()(lambda: Offer())
    assert offer() == offer() and cache.stats()["hits"] == 1


def test_a_result_is_stored_if_the_program_has_chosen_the_serializer(memory_path):
    with nokv.Cache(memory_path, serializer=json) as cache:
        echo = cache.memoize()(lambda value: value)
        assert [echo((1,)), echo((1,))] == [(1,), [1]]


def test_scalars_of_numpy_are_cached_with_their_types(cache):
    scalars = [each for group in LOOKALIKES for each in group if isinstance(each, numpy.generic)]
    scalars += [
        numpy.longlong(0),
        numpy.str_(""),
        numpy.float16(0.1),
        numpy.complex64(1j),
        numpy.datetime64("NaT", "ns"),
    ]
    listed = cache.memoize()(lambda: {"all": scalars})
    assert shape(listed()) == shape(listed()) and cache.stats()["hits"] == 1


def test_only_a_name_keeps_results_across_a_change_of_the_code(cache):
    def defined(source, **options):
        names = {"functools": functools, "__name__": "reports"}
        exec(source, names)  # noqa: S102
        return cache.memoize(**options)(names["report"])

    for head in ("", "@functools.cache\n"):
        old, new = (f"{head}def report():\n return [{number} for _ in 'a']" for number in (1, 2))
        assert [defined(old)(), defined(new)(), defined(f"# moved\n\n{old}")()] == [[1], [2], [1]]
        assert defined(old, name=f"{head}report")() == defined(new, name=f"{head}report")() == [1]
    assert cache.stats()["hits"] == 4


def test_a_name_does_not_join_closures_with_other_values(cache):
    assert [cache.memoize(name="one")(capturing(value))() for value in "aba"].count(next(NUMBERS) - 2) == 2


def labelled(name, value):
    def function():
        pass

    setattr(function, name, value)
    return function


@pytest.mark.parametrize("name", ["rate", "__name__", "__doc__"])
def test_what_can_be_read_from_a_function_counts_if_it_is_an_argument_or_passed_on(cache, name):
    read = cache.memoize()(lambda function: getattr(function, name))

    def make(function):
        return cache.memoize()(lambda: getattr(function, name))

    for value in "aba":
        assert read(labelled(name, value)) == make(labelled(name, value))() == value
    assert cache.stats()["hits"] == 2


def test_arguments_that_pickle_would_not_tell_apart_share_nothing(cache):
    def with_rate(rate):
        call = functools.partial(int)
        call.rate = rate
        return call

    def with_cause(cause):
        error = ValueError()
        error.__cause__ = KeyError(cause)
        return error

    for make, read in (
        (with_rate, lambda call: call.rate),
        (with_cause, lambda error: error.__cause__.args[0]),
        (lambda value: functools.cache(lambda: value), lambda function: function()),
        (lambda value: numpy.frompyfunc(lambda _: value, 1, 1), lambda function: function(0)),
        (lambda value: operator.methodcaller("split", maxsplit=value), lambda split: len(split("a b c")) - 1),
    ):
        memoized = cache.memoize()(read)
        assert [memoized(make(value)) for value in (1, 2)] == [1, 2]


def test_closures_that_read_what_they_have_collected_share_nothing(memoize):
    def conversation():
        history = []
        return memoize(lambda question: history.append(question) or list(history))

    first, second = conversation(), conversation()
    assert [first("a"), first("c"), second("b"), second("c")] == [["a"], ["a", "c"], ["b"], ["b", "c"]]


def test_each_captured_connection_has_its_own_results(memoize):
    runs = []

    def reader(connection):
        return memoize(lambda: runs.append(1) or connection.execute("PRAGMA user_version").fetchone()[0])

    for version in range(20):  # A later connection often has the address of an earlier one.
        with closing(sqlite3.connect(":memory:")) as connection:
            connection.execute(f"PRAGMA user_version = {version}")
            read = reader(connection)
            assert [read(), read()] == 2 * [version] and len(runs) == version + 1


def test_a_closure_may_call_itself(memoize):
    calls = []

    @memoize
    def fibonacci(n):
        calls.append(n)
        return n if n < 2 else fibonacci(n - 1) + fibonacci(n - 2)

    assert fibonacci(20) == 6765 and len(calls) == 21


def test_the_order_of_keywords_counts_if_the_function_can_see_it(memoize):
    columns, named = memoize(lambda **columns: list(columns)), memoize(lambda a, b: next(NUMBERS))
    assert [columns(a=1, b=2), columns(b=2, a=1)] == [["a", "b"], ["b", "a"]] and named(a=1, b=2) == named(b=2, a=1)


def test_a_function_with_constant_values_is_read_only_once(cache, monkeypatch):
    function = cache.memoize()(capturing(("a", date.min)))
    first = function()
    monkeypatch.setattr(fingerprint.Fingerprint, "function", None)
    assert function() == first


SCRIPT = """
import functools, sqlite3, sys, threading, nokv
cache = nokv.Cache(sys.argv[1])
UNSET = object()
def scaled(factor):
    slots, calls = threading.Semaphore(2), []
    return lambda function: functools.wraps(function)(lambda *args: calls.append(slots) or factor * function(*args))
class Account:
    def __init__(self, name):
        self.name, self.roles, self.lock = name, {"reader", "writer", "owner"}, threading.Lock()
    def total(self):
        return print("method") or 1
class Shop(Account):
    @cache.memoize(ignore=["self"])
    def total(self, log=sys.stderr):
        return super().total()
@cache.memoize()
@scaled(2)
@functools.singledispatch
def wrapped(word, default=UNSET):
    return print("wrapped") or int(word in {"tea", "ink", "pen"} or default is UNSET)
def create_app(cache, customer, connection):
    calls = []
    @cache.memoize(ignore=["calls"])
    def page(depth):
        calls.append(print("closure"))
        return [customer, "key" in cache, depth and page(depth - 1)]
    @cache.memoize(name="rows", ignore=["connection"])
    def rows():
        return print("named") or connection.total_changes
    return page(1), rows()
wrapped("tea"), Shop("ada").total(), cache.memoize(ignore="self")(Account("ada").total)()
create_app(cache, "ada", sqlite3.connect(":memory:"))
cache.close()
"""


@pytest.mark.long(ci=True)
def test_results_are_shared_between_processes(memory_path):
    def run(seed):
        command = [sys.executable, "-c", SCRIPT, memory_path]
        return subprocess.check_output(command, env=os.environ | {"PYTHONHASHSEED": seed}, text=True).split()

    assert [run("1"), run("2")] == [["wrapped", "method", "method", "closure", "closure", "named"], []]


def test_entries_under_the_weaker_keys_of_earlier_releases_are_not_found(cache):
    def brighter(pixel):
        return pixel + 100

    cache[f"{__name__}.{brighter.__qualname__}(200,)"] = 44
    cache["kind({1,2},)"] = "frozenset"
    assert cache.memoize()(brighter)(200) == 300
    assert cache.memoize(name="kind")(lambda items: type(items).__name__)({1, 2}) == "set"
    cache.memoize()(brighter).cache_clear()
    assert not any("brighter" in key for key in cache)


def test_the_statistics_of_a_retrying_decorator_do_not_count(memoize):
    tenacity, calls = pytest.importorskip("tenacity"), []

    @memoize
    @tenacity.retry(stop=tenacity.stop_after_attempt(3))
    def fetch(page):
        calls.append(page)
        return page

    assert [fetch(1), fetch(2), fetch(1)] == [1, 2, 1]
    assert calls == [1, 2]


def test_the_arguments_of_a_context_manager_that_decorates_a_function_count(memoize):
    current = contextvars.ContextVar("current")

    @contextmanager
    def acting_for(tenant):
        token = current.set(tenant)
        yield
        current.reset(token)

    def view():
        return current.get()

    assert [memoize(acting_for(tenant)(view))() for tenant in "aba"] == ["a", "b", "a"]


def test_a_name_does_not_join_connections_or_local_classes(cache):
    def tenant(number, connection):
        class Tariff:
            def rate(self):
                return number

        connection.execute(f"PRAGMA user_version = {number}")
        tariff = Tariff()
        version = cache.memoize(name="version")(lambda: connection.execute("PRAGMA user_version").fetchone()[0])
        rate = cache.memoize(name="rate")(lambda: tariff.rate())
        return [version(), rate(), version(), rate()]

    with closing(sqlite3.connect(":memory:")) as first, closing(sqlite3.connect(":memory:")) as second:
        assert [tenant(1, first), tenant(2, second), cache.stats()["hits"]] == [4 * [1], 4 * [2], 4]


@pytest.mark.parametrize("name", [None, "pair"])
def test_the_captured_values_of_a_key_function_count(cache, name):
    def keyed_by(place):
        return cache.memoize(name=name, key=lambda *args: args[place])(lambda *args: args)

    assert [keyed_by(0)(1, 2), keyed_by(1)(2, 1), keyed_by(0)(1, 3)] == [(1, 2), (2, 1), (1, 2)]


@pytest.mark.parametrize("make", [lambda: [1], lambda: Plain(1), lambda: ([1],), lambda: numpy.zeros(1)])
@pytest.mark.parametrize("size", [2, 20])
def test_an_object_that_is_passed_twice_differs_from_its_copy(cache, make, size):
    place = cache.memoize()(lambda items, item: [each is item for each in items])
    for _ in range(2):
        items = [make() for _ in range(size)]
        for item in (items[0], items[1], make()):
            assert place(items, item) == place(items, item=item) == [each is item for each in items]
    assert cache.stats()["hits"] == 6


def test_a_connection_that_a_decorating_context_manager_holds_counts(cache):
    current = contextvars.ContextVar("current")

    @contextmanager
    def using(connection):
        token = current.set(connection)
        yield
        current.reset(token)

    def view():
        return id(current.get())

    with closing(sqlite3.connect(":memory:")) as first, closing(sqlite3.connect(":memory:")) as second:
        assert [cache.memoize()(using(each)(view))() for each in (first, second)] == [id(first), id(second)]


def test_modules_of_one_name_are_told_apart(cache):
    def closure(rate):
        settings = ModuleType("settings")
        settings.rate = rate
        return cache.memoize()(lambda amount: amount * settings.rate)

    first, second = closure(2), closure(3)
    assert (first(10), second(10)) == (20, 30)


LIBRARY = """
import functools

def with_connection(connection):
    def decorate(function):
        @functools.wraps(function)
        def wrapper(*args):
            return function(connection, *args)
        return wrapper
    return decorate
"""


@pytest.fixture
def injector(monkeypatch):
    module = ModuleType("injector")
    exec(LIBRARY, vars(module))  # noqa: S102
    monkeypatch.setitem(sys.modules, "injector", module)
    return module


def test_a_connection_that_the_decorator_of_a_library_holds_counts_in_a_closure(cache, injector):
    def owner(connection):
        return connection.execute("select name from owner").fetchone()[0]

    with closing(sqlite3.connect(":memory:")) as one, closing(sqlite3.connect(":memory:")) as other:
        one.execute("create table owner as select 'ada' as name")
        other.execute("create table owner as select 'bob' as name")
        owners = [cache.memoize()(injector.with_connection(connection)(owner)) for connection in (one, other)]
        assert [each() for each in owners] == ["ada", "bob"]


def test_the_decorated_function_of_a_module_has_the_same_keys_in_each_process(cache, injector, monkeypatch):
    keys = set()
    for _ in range(2):
        shop = ModuleType("shop")
        monkeypatch.setitem(sys.modules, "shop", shop)
        with closing(sqlite3.connect(":memory:")) as connection:
            vars(shop).update(cache=cache, decorate=injector.with_connection(connection))
            exec("@cache.memoize()\n@decorate\ndef total(connection, day): ...", vars(shop))  # noqa: S102
            keys.add(shop.total.__cache_key__(1))
    assert len(keys) == 1


SERVICE = """
import functools, types

def inject(account):
    return lambda function: functools.wraps(function)(lambda: function(account))

@lambda function: types.SimpleNamespace(run=function)
def task(account):
    return account["name"]

def behind_a_framework(account):
    return cache.memoize()(inject(account)(task.run))

def as_a_partial(account):
    return cache.memoize()(functools.update_wrapper(functools.partial(task.run, account), task.run))

class Reports:
    def __read(account):
        return account["name"]

    def private(account):
        return cache.memoize()(inject(account)(Reports.__read))

private = Reports.private

def declared_global(account):
    global read

    @cache.memoize()
    def read():
        return account["name"]

    return read

def cached(function):
    return cache.memoize()(function)

@cached
@inject({})
def generic[T](account: T, seen=[]):
    return 1

class Service:
    @cached
    @inject({})
    def method(account): return 1
"""


@pytest.mark.parametrize("factory", ["behind_a_framework", "as_a_partial", "private", "declared_global"])
def test_customers_share_nothing_if_the_name_of_the_function_does_not_lead_to_it(cache, factory):
    module = {"__name__": "service", "cache": cache}
    exec(SERVICE, module)  # noqa: S102
    assert [module[factory]({"name": name})() for name in ("ada", "bob")] == ["ada", "bob"]


def test_a_helper_may_memoize_the_function_that_a_module_or_a_class_is_defining(cache):
    keys = []
    for _ in range(2):
        module = {"__name__": "service", "cache": cache}
        exec(SERVICE, module)  # noqa: S102
        keys.append((module["generic"].__cache_key__(), module["Service"].method.__cache_key__()))
    assert keys[0] == keys[1]

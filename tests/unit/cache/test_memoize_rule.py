"""Two calls share a result only if they have the same code, defaults, captured values, `self` and arguments, and a hit
has the types of the first result."""

import argparse
import asyncio
import collections
import contextvars
import dataclasses
import enum
import functools
import io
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
from decimal import Context, Decimal
from fractions import Fraction
from types import ModuleType, SimpleNamespace
from unittest import mock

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


class Owner:
    def __init__(self, value):
        self.value = value

    def number(self):
        return next(NUMBERS)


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
    lambda memoize, value: memoize(lambda _=value: next(NUMBERS))(),
    lambda memoize, value: memoize(lambda *, _=value: next(NUMBERS))(),
    lambda memoize, value: memoize(capturing(value))(),
    lambda memoize, value: memoize(wrapping(value))(),
    lambda memoize, value: memoize(Owner(value).number)(),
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
def test_a_hit_has_the_types_of_the_first_result(memoize, seed):
    rng = random.Random(seed)
    recipes = [draw(rng, depth=1) for _ in range(60)]
    value = memoize(lambda number: build(recipes[number]))
    for number, recipe in enumerate(recipes):
        assert shape(value(number)) == shape(value(number)) == shape(build(recipe)), f"seed {seed}"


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


def test_a_result_that_a_serializer_would_change_is_not_cached(memory_path, caplog):
    with nokv.Cache(memory_path, serializer=json) as cache:
        echo = cache.memoize()(lambda value: value)
        assert [echo(value) for value in 2 * [[1], [(1,)], {1: 2}]] == 2 * [[1], [(1,)], {1: 2}] and len(cache) == 1
    assert "a tuple would come back as a list" in caplog.text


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


def test_a_change_of_a_captured_value_gives_a_new_result(memoize):
    class Tariff:
        factor = 1

        def __init__(self, connection):
            self.connection, self.calls = connection, 0

        def price(self):
            self.calls += 1
            return self.factor

    with closing(sqlite3.connect(":memory:")) as connection:
        rate, rates, weights, tariff = 1, {"eur": [1], "calls": 0}, numpy.ones(1), Tariff(connection)
        local, context = threading.local(), contextvars.ContextVar("rate")

        @memoize
        def total():
            rates["calls"] += 1
            return rate + rates["eur"][0] + int(weights[0]) + tariff.price() + local.rate + context.get()

        local.rate = 1
        context.set(1)
        method, constant = memoize(tariff.price), memoize(lambda: rate)
        assert (total(), total(), rates["calls"], method(), constant()) == (6, 6, 1, 1, 1)
        rate = 2
        assert (total(), constant()) == (7, 2)
        rates["eur"][0] = 2
        assert total() == 8
        weights[0] = 2
        assert total() == 9
        tariff.factor = 2
        assert (total(), method()) == (10, 2)
        local.rate = 2
        assert total() == 11
        context.set(2)
        assert total() == 12


async def test_a_result_is_not_stored_if_a_captured_value_changed_meanwhile(cache):
    customer, started, changed = "ada", asyncio.Event(), asyncio.Event()

    @cache.memoize()
    async def invoices():
        started.set()
        await changed.wait()
        return customer

    call = asyncio.ensure_future(invoices())
    await started.wait()
    customer = "bob"
    changed.set()
    assert await call == "bob"
    customer = "ada"
    assert await invoices() == "ada"


def test_an_attribute_of_a_captured_function_is_a_captured_value(cache):
    def helper():
        pass

    rate = cache.memoize()(lambda: helper.rate)
    for helper.rate in (1, 2):
        assert rate() == helper.rate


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


@pytest.mark.parametrize("decorator", ["retry", "singledispatch", "passed_through_retry"])
def test_what_the_decorator_of_a_library_puts_on_a_function_does_not_prevent_hits(cache, decorator):
    retry = pytest.importorskip("tenacity").retry

    def passed_through_retry(function):
        inner = retry(function)
        return functools.wraps(inner)(lambda number: inner(number))

    decorators = {"retry": retry, "singledispatch": functools.singledispatch}
    fetch = decorators.get(decorator, passed_through_retry)(lambda number: number)
    given = cache.memoize()(lambda function: function(2) * getattr(function, "rates")[0])  # noqa: B009
    captured = cache.memoize()(lambda: sum(map(fetch, getattr(fetch, "rates"))) * 2)  # noqa: B009
    for rate in (1, 5, 1):
        fetch.rates = [rate]
        assert given(fetch) == captured() == 2 * rate
    assert cache.stats()["hits"] == 2

    convert = cache.memoize()(lambda function: function.convert(2))
    for function, expected in ((lambda number: -number, -2), (lambda number: 3 * number, 6)):
        fetch.convert = function
        assert convert(fetch) == expected


def test_an_attribute_that_a_function_gets_later_counts(cache):
    function = labelled("__doc__", None)
    read = cache.memoize()(lambda: getattr(function, "rate", 0))
    assert read() == 0
    function.rate = 1
    assert read() == 1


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


def test_reading_a_captured_data_frame_does_not_change_the_key(cache):
    frame = pytest.importorskip("pandas").DataFrame({"price": [1, 2], "name": ["pen", "ink"]})
    total = cache.memoize()(lambda: int(frame.price.sum() + frame.loc[0].price + frame["name"].str.len().sum()))
    assert total() == total() == 10 and cache.stats()["hits"] == 1
    frame.loc[0, "price"] = 2
    assert total() == 12


def test_a_closure_may_count_its_calls(memoize):
    class Service:
        def __init__(self):
            self.log, self.calls, self.lock = [], 0, threading.Lock()

        def fetch(self, key):
            with self.lock:
                self.calls = self.calls + 1
                self.note(key)

        def note(self, key):
            self.log.append(key)

    listed, cell, named, by_key, count, total = [], [0], {"calls": 0}, {}, 0, 0
    counter, spy, service, numbers = collections.Counter(), mock.MagicMock(), Service(), itertools.count()

    @memoize
    def double(key):
        nonlocal count, total
        count += 1
        total += abs(key)
        listed.append(key)
        cell[0] += 1
        named["calls"] += 1
        by_key[key] = by_key.get(key, 0) + 1
        counter[key] += 1
        spy(key)
        service.fetch(key)
        return [2 * key, next(numbers)]

    assert [double(key) for key in (1, 2, 1, 2)] == 2 * [[2, 0], [4, 1]] and count == 2


def test_equal_closures_share_results_although_they_count_in_one_list(memoize):
    calls, count = [], 0

    def greeter(name):
        @memoize
        def greet():
            nonlocal count
            count += 1
            calls.append(name)
            return name

        return greet

    assert [greeter(name)() for name in "abab"] == list("abab") and calls == list("ab")


def test_closures_that_read_what_they_have_collected_share_nothing(memoize):
    def conversation():
        history = []
        return memoize(lambda question: history.append(question) or list(history))

    first, second = conversation(), conversation()
    assert [first("a"), first("c"), second("b"), second("c")] == [["a"], ["a", "c"], ["b"], ["b", "c"]]


def test_an_object_with_a_method_add_is_no_tally(memoize):
    class Adder(Plain):
        def add(self, number):
            return self.items + number

    def adding(adder):
        return memoize(lambda number: adder.add(number))

    assert [adding(Adder(start))(1) for start in (1, 2)] == [2, 3]


def test_each_captured_connection_has_its_own_results(memoize):
    runs = []

    def reader(connection):
        return memoize(lambda: runs.append(1) or connection.execute("PRAGMA user_version").fetchone()[0])

    for version in range(20):  # A later connection often has the address of an earlier one.
        with closing(sqlite3.connect(":memory:")) as connection:
            connection.execute(f"PRAGMA user_version = {version}")
            first, second = reader(connection), reader(connection)
            assert [first(), first(), second()] == 3 * [version] and len(runs) == version + 1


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


def test_ignore_leaves_out_the_variables_of_the_function_only(cache):
    table, other = [1], Owner(1).number
    first = cache.memoize(ignore=["table", "self"])(lambda self: (table[0], other()))
    result = first("a")
    table[0] = 2
    assert first("b") == result
    other = Owner(2).number
    assert first("a") != result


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
    return lambda function: functools.wraps(function)(lambda *args: factor * function(*args))
class Account:
    def __init__(self, name):
        self.name, self.roles, self.lock = name, {"reader", "writer", "owner"}, threading.Lock()
    def total(self):
        return print("method") or 1
@cache.memoize()
@scaled(2)
@functools.singledispatch
def wrapped(word, default=UNSET):
    return print("wrapped") or int(word in {"tea", "ink", "pen"} or default is UNSET)
def create_app(cache, customer, connection):
    calls = []
    @cache.memoize()
    def page(depth):
        calls.append(print("closure"))
        return [customer, "key" in cache, depth and page(depth - 1)]
    @cache.memoize(name="rows", ignore=["connection"])
    def rows():
        return print("named") or connection.total_changes
    return page(1), rows()
wrapped("tea"), cache.memoize()(Account("ada").total)(), create_app(cache, "ada", sqlite3.connect(":memory:"))
cache.close()
"""


def test_results_are_shared_between_processes(memory_path):
    def run(seed):
        command = [sys.executable, "-c", SCRIPT, memory_path]
        return subprocess.check_output(command, env=os.environ | {"PYTHONHASHSEED": seed}, text=True).split()

    assert [run("1"), run("2")] == [["wrapped", "method", "closure", "closure", "named"], []]


def test_entries_under_the_weaker_keys_of_earlier_releases_are_not_found(cache):
    def brighter(pixel):
        return pixel + 100

    cache[f"{__name__}.{brighter.__qualname__}(200,)"] = 44
    cache["kind({1,2},)"] = "frozenset"
    assert cache.memoize()(brighter)(200) == 300
    assert cache.memoize(name="kind")(lambda items: type(items).__name__)({1, 2}) == "set"
    cache.memoize()(brighter).cache_clear()
    assert not any("brighter" in key for key in cache)


class Table(numpy.ndarray):
    pass


def application(db):
    app = pytest.importorskip("starlette.applications").Starlette()
    app.state.db, app.state.tenant = db, "a"
    return app


def set_item(holder):
    holder["tenant"] = "b"


def set_attribute(holder):
    holder.tenant = "b"


@pytest.mark.parametrize(
    ("make", "read", "change"),
    [
        (lambda db: SimpleNamespace(db=db, tenant="a"), lambda holder: holder.tenant, set_attribute),
        (lambda db: argparse.Namespace(run=lambda: db, tenant="a"), lambda holder: holder.tenant, set_attribute),
        (lambda db: threading.local(), lambda holder: getattr(holder, "tenant", "a"), set_attribute),
        (lambda db: collections.ChainMap({"db": db, "tenant": "a"}), lambda holder: holder["tenant"], set_item),
        (lambda db: collections.UserDict(db=db, tenant="a"), lambda holder: holder["tenant"], set_item),
        (lambda db: collections.UserList([db]), len, lambda holder: holder.append(1)),
        (lambda db: numpy.array([db, 1]), lambda array: array[1], lambda array: array.fill(2)),
        (lambda db: io.StringIO("a"), lambda text: text.getvalue(), lambda text: text.write("b")),
        (lambda db: io.BytesIO(b"a"), lambda data: data.tell(), lambda data: data.read()),
        (lambda db: Context(prec=3), lambda context: context.prec, lambda context: setattr(context, "prec", 9)),
        (lambda db: type("Settings", (), {"db": db, "tenant": "a"}), lambda holder: holder.tenant, set_attribute),
        (lambda db: application(db).state, lambda state: state.tenant, set_attribute),
        (lambda db: application(db), lambda app: app.state.tenant, lambda app: set_attribute(app.state)),
        (lambda db: numpy.zeros(2).view(Table), lambda table: float(table[0]), lambda table: table.fill(1)),
    ],
)
def test_a_captured_container_counts_whole_although_it_holds_a_connection(memoize, make, read, change):
    with closing(sqlite3.connect(":memory:")) as db:
        holder, calls = make(db), []

        @memoize
        def current():
            calls.append(1)
            return read(holder)

        before = current()
        change(holder)
        assert current() == current() == read(holder) != before
        assert len(calls) == 2


@pytest.mark.parametrize(
    ("library", "make"),
    [("requests", lambda module: module.Session()), ("httpx", lambda module: module.Client(trust_env=False))],
)
def test_a_captured_client_that_acts_for_another_user_has_other_results(memoize, library, make):
    with make(pytest.importorskip(library)) as client:
        calls = []

        def send(session):
            return session.headers["Authorization"]

        @memoize
        def invoices():
            calls.append(1)
            return send(client)

        for user in ("ann", "bob", "ann"):
            client.headers["Authorization"] = user
            assert invoices() == user
        assert len(calls) == 2


def test_the_named_state_of_a_web_application_is_a_captured_value(memoize):
    app = pytest.importorskip("fastapi").FastAPI()
    app.state.stop, app.state.requests, calls = threading.Event(), 0, []

    @memoize
    def tenant():
        calls.append(1)
        return app.state.tenant

    for app.state.tenant in "aab":
        app.state.requests += 1
        assert tenant() == app.state.tenant
    assert len(calls) == 2


def test_a_closure_may_count_in_a_namespace_and_by_several_arguments(memoize):
    total, calls = SimpleNamespace(calls=0), collections.Counter()

    @memoize
    def add(left, right):
        total.calls += 1
        calls[left, right] += 1
        return left + right

    assert [add(1, 2), add(1, 2)] == [3, 3]
    assert (total.calls, calls) == (1, {(1, 2): 1})


def test_threads_share_results_although_each_has_its_own_connection(memoize):
    local, calls = threading.local(), []

    def query(holder):
        with closing(sqlite3.connect(":memory:")) as holder.connection:
            return holder.connection.execute("select 1").fetchone()[0]

    @memoize
    def answer():
        calls.append(1)
        return query(local)

    for _ in range(2):
        thread = threading.Thread(target=answer)
        thread.start()
        thread.join()
    assert len(calls) == 1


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
    current, calls = contextvars.ContextVar("current"), []

    @contextmanager
    def acting_for(tenant):
        token = current.set(tenant)
        yield
        current.reset(token)

    def view():
        calls.append(1)
        return current.get()

    assert [memoize(acting_for(tenant)(view))() for tenant in "aba"] == ["a", "b", "a"]
    assert len(calls) == 2


class Ledger:
    def __init__(self, balance):
        self.balance = balance

    def direct(self, amount):
        self.balance += amount
        return self.balance

    def through_method(self, amount):
        self.balance += amount
        return self.direct(0)

    def through_function(self, amount):
        self.balance = self.balance + amount
        return vars(self)["balance"]

    def through_dict(self, amount):
        self.balance += amount
        return self.__dict__.get("balance")


class Savings(Ledger):
    def through_base(self, amount):
        self.balance += amount
        return super().direct(0)


@pytest.mark.parametrize("method", ["direct", "through_method", "through_function", "through_dict", "through_base"])
def test_an_attribute_that_is_added_to_and_read_is_a_value(cache, method):
    ledger = Savings(10)
    deposit, other = (cache.memoize(name="deposit")(getattr(each, method)) for each in (ledger, Savings(20)))
    assert [deposit(0), deposit(0), other(0), cache.stats()["hits"]] == [10, 10, 20, 1]
    ledger.balance = 99
    assert [deposit(0), deposit(1), deposit(1)] == [99, 100, 101]


def test_a_captured_value_that_is_added_to_and_read_is_a_value(cache):
    total, stats = 0, {"total": 0}

    def report():
        return stats["total"]

    def variable():
        nonlocal total
        total += 0
        return total

    def through_get():
        stats["total"] += 0
        return stats.get("total")

    def through_helper():
        stats["total"] += 0
        return summary()

    summary = report
    functions = [cache.memoize()(function) for function in (variable, through_get, through_helper)]
    for total in (1, 2):
        stats["total"] = total
        assert [function() for function in functions] == 3 * [total]


def test_an_object_may_count_its_own_calls(cache):
    class Spy:
        def __init__(self):
            self.calls = 0

        def __call__(self):
            self.calls += 1

    class Totals:
        calls = 0

    spy, named = Spy(), {"calls": 0}

    @cache.memoize()
    def function():
        spy()
        Totals.calls += 1
        named["calls"] = named.get("calls", 0) + 1

    assert [function(), function(), spy.calls, Totals.calls, named["calls"]] == [None, None, 1, 1, 1]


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


def test_an_attribute_of_a_captured_class_is_a_captured_value(cache):
    class Tariff:
        rate = 1

        @classmethod
        def current(cls):
            return cls.rate

    tariff = Tariff()
    readers = [lambda: Tariff.rate, lambda: Tariff.current(), lambda: Tariff().rate]
    readers += [lambda: tariff.rate, lambda: tariff.current()]
    readers = list(map(cache.memoize(), readers))
    for Tariff.rate in (1, 2, 1):
        assert [read() for read in readers] == 5 * [Tariff.rate]
    assert cache.stats()["hits"] == 5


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
        return settings, cache.memoize()(lambda amount: amount * settings.rate)

    (settings, first), (_, second) = closure(2), closure(3)
    assert (first(10), second(10)) == (20, 30)
    settings.rate = 4
    assert first(10) == 40


def test_an_attribute_of_a_captured_module_is_a_captured_value(cache, monkeypatch):
    settings, calls = ModuleType("shop_settings"), []
    monkeypatch.setitem(sys.modules, "shop_settings", settings)

    @cache.memoize()
    def price(amount):
        calls.append(amount)
        return amount * settings.rate

    results = []
    for settings.rate in (2, 3, 2):
        results.append(price(10))
    assert results == [20, 30, 20]
    assert len(calls) == 2


@pytest.mark.parametrize("by_keyword", [False, True])
def test_an_argument_that_is_also_captured_differs_from_its_copy(cache, by_keyword):
    default = ["a"]

    @cache.memoize()
    def is_default(names):
        return names is default

    results = [is_default(names=names) if by_keyword else is_default(names) for names in (default, ["a"], default)]
    assert results == [True, False, True]


@pytest.mark.parametrize("make", [lambda: {"a"}, lambda: collections.defaultdict(int)])
def test_a_new_argument_is_not_taken_for_a_part_of_a_captured_table(cache, make):
    table = {number: make() for number in range(200)}
    total = cache.memoize()(lambda rows: len(table) + len(rows))
    arguments = []
    for _ in range(10):
        arguments.append([[number] for number in range(50)])
        assert total(arguments[-1]) == 250
        assert total([make() for _ in range(50)]) == 250
    assert cache.stats()["misses"] == 2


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
    module.__file__ = "/usr/lib/site-packages/injector.py"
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

"""Runs a query with DuckDB on the declared families of one snapshot.

DuckDB sees each family as a pyarrow dataset. It asks a dataset for a new scanner wherever the query reads the table,
and names the columns that it needs there. So a self-join gets two scans, and no other field is converted.

DuckDB would also hand its filters to the scanner, whose comparisons differ from those of SQL, for example for NaN. Each
table is therefore a view with a LIMIT, below which no optimizer may move a filter.
"""

import re
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import closing, contextmanager
from functools import partial
from typing import Any

from nokv._ext.typed.entries import Keeper
from nokv.api.hidden import DECLARATIONS, RECORDS_FAMILY
from nokv.api.questions import pages_of
from nokv.api.schema.keepers import load_keepers
from nokv.api.schema.model import Phase
from nokv.api.schema.reading import FieldReads
from nokv.errors import InvariantError, NotFound, NotSupported, UsageError

try:
    import duckdb
    import pyarrow.dataset
except ModuleNotFoundError:
    raise UsageError("sql needs DuckDB and pyarrow", hint="pip install duckdb pyarrow") from None

from nokv.api.schema.columns import Columns

RESULT_ROWS = 8192
INTERRUPT_EVERY_S = 0.1
ALL_ROWS = 1 << 61
SETTINGS = {
    "enable_external_access": False,
    "autoinstall_known_extensions": False,
    "autoload_known_extensions": False,
    "allow_community_extensions": False,
    "allow_persistent_secrets": False,
    "python_enable_replacements": False,
    "lock_configuration": True,
}
"""With these a query reaches no file, host or extension, and cannot change that. They are applied in this order."""
QUESTIONS = ("SELECT", "EXPLAIN")
_QUESTION_START = re.compile(r"[\s(]*(?:select|from|with|pivot|unpivot)\b", re.IGNORECASE)
"""DuckDB gives any statement with a PIVOT the type MULTI, so only its first word tells whether it is a query."""


@contextmanager
def answer(
    snapshot: Any, query: str, *, memory_mib: int, after_batch: Callable[[], object] | None = None
) -> Iterator[tuple[list[str], Iterator[Any]]]:
    """Yield the names of the result's columns, and its record batches, which may be read inside the `with` block.

    Work that needs more than `memory_mib` continues in a private temporary folder. `after_batch` is called whenever
    a scan has delivered a batch."""
    keepers = _declared(snapshot)
    failures: list[BaseException] = []  # DuckDB passes on only the text of a scan's error.
    with tempfile.TemporaryDirectory(prefix="nokv-sql-") as folder, closing(_connect(folder, memory_mib)) as connection:
        try:
            _check_is_question(connection, query)
            for name in _named_in(query, keepers):
                table = _Table(snapshot.family(name), keepers[name], failures, after_batch)
                connection.register(name, connection.from_arrow(table).limit(ALL_ROWS))
            with ThreadPoolExecutor(1, "nokv-sql") as pool:
                call = partial(_interruptibly, pool, connection)
                reader = call(lambda: connection.sql(query).to_arrow_reader(RESULT_ROWS))
                yield reader.schema.names, _each(partial(call, partial(next, reader, None)))
        except (duckdb.Error, pyarrow.ArrowException, OSError, RuntimeError) as error:
            if failures:
                raise failures[0] from None
            if getattr(error, "errno", None):  # such as a closed pipe
                raise
            raise _explained(error, keepers) from None


def _interruptibly[T](pool: ThreadPoolExecutor, connection: Any, work: Callable[[], T]) -> T:
    """Do the work on another thread, because DuckDB does not notice Ctrl-C in every phase of a query.

    Ctrl-C may also end `submit` after the work has begun, so the future that `submit` would return is of no use."""
    future: Future[T] = Future()

    def run() -> None:
        if future.set_running_or_notify_cancel():
            try:
                future.set_result(work())
            except BaseException as error:  # The waiting thread raises it.
                future.set_exception(error)

    try:
        pool.submit(run)
        while not future.done():  # A signal that comes just before a wait is handled only when that ends.
            wait([future], INTERRUPT_EVERY_S)
        return future.result()
    finally:
        future.cancel()
        while not future.done():  # An interrupt is lost if the query has not begun yet.
            connection.interrupt()
            wait([future], INTERRUPT_EVERY_S)


def _each(next_batch: Callable[[], Any]) -> Iterator[Any]:
    while (batch := next_batch()) is not None:
        yield batch


def _declared(snapshot: Any) -> dict[str, Keeper]:
    try:
        hidden = snapshot.family(RECORDS_FAMILY)
    except NotFound, NotSupported:
        return {}
    return {
        name: keeper
        for name, keeper in load_keepers(hidden.scan(prefix=DECLARATIONS)).items()
        if keeper is not None and (keeper.refusal is not None or keeper.declaration.phase is Phase.DECLARED)
    }


def _connect(folder: str, memory_mib: int) -> Any:
    connection = duckdb.connect(":memory:", config={"temp_directory": folder, "memory_limit": f"{memory_mib}MiB"})
    connection.execute("SET enable_progress_bar = false")
    for name, value in SETTINGS.items():
        connection.execute(f"SET {name} = {value}")
    return connection


def _check_is_question(connection: Any, query: str) -> None:
    statements = connection.extract_statements(query)
    if len(statements) != 1:
        raise UsageError(f"sql takes one statement, not {len(statements)}", hint="run the command once for each")
    kind = statements[0].type.name
    if kind not in QUESTIONS and not (kind == "MULTI" and _QUESTION_START.match(query)):
        raise UsageError("sql only reads, so it takes only a SELECT", hint="put, patch, del and import change records")


def _named_in(query: str, keepers: dict[str, Keeper]) -> list[str]:
    """Return the readable families whose names are words of a query, or else all of them, as for SHOW TABLES."""
    readable = [name for name, keeper in keepers.items() if keeper.refusal is None]
    names = [name for name in readable if _has_word(query.lower(), name.lower())] or readable

    # SQL ignores case, so of several such names only the one that the query spells can be a table.
    tables: dict[str, str] = {}
    for name in names:
        other = tables.setdefault(name.lower(), name)
        if other != name and _has_word(query, name):
            if _has_word(query, other):
                problem = f"SQL cannot tell the families {other!r} and {name!r} apart"
                raise UsageError(problem, hint="copy one of them under another name, with --to-family")
            tables[name.lower()] = name
    return list(tables.values())


def _has_word(query: str, name: str) -> bool:
    return re.search(rf"(?<!\w){re.escape(name.replace('"', '""'))}(?!\w)", query) is not None


def _explained(error: Exception, keepers: dict[str, Keeper]) -> Exception:
    message, _, _position = str(error).partition("\n\nLINE ")
    hint = "DESCRIBE TABLE lists the columns; the dialect is DuckDB's"
    if isinstance(error, duckdb.CatalogException) and "Table with name" in message:
        for name, keeper in keepers.items():
            if keeper.refusal is not None and f"with name {name.lower()} does not exist" in message.lower():
                return keeper.refusal()
        message, _, _suggestion = message.partition("\n")
        hint = f"the tables are the declared families: {', '.join(keepers) or 'there is none'}"
    elif isinstance(error, duckdb.PermissionException) or "extension" in message.lower():
        message, _, _advice = message.partition("\n")
        hint = "sql reads only the database, and loads no extension; export the records to combine them with files"
    elif "Out of Memory" in message:
        message, _, _advice = message.partition("\n")
        hint = "--memory-mib allows more"
    return UsageError(" ".join(message.split()), hint=hint)


class _Table(pyarrow.dataset.Dataset):  # type: ignore[misc]
    """One family, with as much of a dataset's interface as DuckDB uses."""

    def __init__(
        self, family: Any, keeper: Keeper, failures: list[BaseException], after_batch: Callable[[], object] | None
    ) -> None:
        self._family = family
        self._failures = failures
        self._after_batch = after_batch
        self._columns = Columns(FieldReads(keeper.declaration.schema), ())
        if self._columns.must_learn:
            any(map(self._columns.learn, pages_of(family.scan())))

    @property
    def schema(self) -> Any:
        return self._columns.schema

    def scanner(self, columns: list[str] | None = None, filter: object = None) -> _Scanner:
        if filter is not None:
            raise InvariantError("DuckDB has moved a filter below a LIMIT")
        selected = self._columns.select(columns or ())
        return _Scanner(pyarrow.RecordBatchReader.from_batches(selected.schema, self._batches(selected)))

    def _batches(self, selected: Columns) -> Iterator[Any]:
        try:
            for batch in selected.batches(pages_of(self._family.scan(), may_pack=True)):
                yield batch
                if self._after_batch is not None:
                    self._after_batch()
        except Exception as error:
            self._failures.append(error)
            raise


class _Scanner:
    def __init__(self, reader: Any) -> None:
        self._reader = reader

    def to_reader(self) -> Any:
        return self._reader

"""The options that name a command's target.

A target is a database directory, a local cluster or the address of a coordinator. `--db` accepts all three, and
`locations.py` detects the kind. `--workdir`, `--dir` and `--coordinator` are hidden aliases that each accept one kind.

A command declares what it accepts with one of the decorators here, such as `target_options`, and receives the result
as a parameter. The certificate and the cluster are also recorded in click's context, because code far below the
command needs them, for example to print a key with the name of its family. The `current_...` functions read them.
"""

import functools
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple, Unpack, cast

import click

from nokv.api.hidden import check_not_hidden
from nokv.cli.connections import is_connection_name
from nokv.cli.locations import NAMED_TLS_DIR, use_target
from nokv.cli.paths import TargetPath, complete_connections
from nokv.cli.streams import shield_output_from
from nokv.errors import UsageError

if TYPE_CHECKING:
    from nokv.admin.core.admin import Admin, Settings
    from nokv.backup.transfer.bulk import BulkRows
    from nokv.local.cluster import LocalCluster
    from nokv.rpc.tls import Tls


# Keys of `click.Context.meta`, which lasts for one command.
_TLS_DIR = "nokv.cli.tls_dir"
_TLS_PARAMETER = "nokv.cli.tls_parameter"
_COORDINATORS = "nokv.cli.coordinators"
_LOCAL_CLUSTER = "nokv.cli.local_cluster"


class _Positive(click.IntRange):
    """A positive 64-bit integer. The help shows its upper bound in short form."""

    name = "integer"

    def _describe_range(self) -> str:
        return "1 to 2^64-1"


POSITIVE = _Positive(1, (1 << 64) - 1)


class Target(NamedTuple):
    """The database that a command works on.

    Exactly one of `workdir` and `coordinators` is set. `directory` is set as well for a local cluster. `family` names a
    column family, or is None for the default one.
    """

    workdir: str | None
    coordinators: list[str]
    family: str | None = None
    directory: str | None = None


def _tls_option[F: Callable[..., Any]](flag: str, text: str) -> Callable[[F], F]:
    """Return an option that names the certificate for the cluster. The command reads it with `current_tls()`."""

    def remember(ctx: click.Context, param: click.Parameter, value: str | None) -> None:
        if value is not None:
            ctx.meta[_TLS_DIR] = value.rstrip("\r\n")  # an environment file may have Windows line endings
            ctx.meta[_TLS_PARAMETER] = param.name

    return click.option(
        flag, type=click.Path(), envvar="NOKV_TLS_DIR", expose_value=False, callback=remember, help=text
    )


tls_option = _tls_option("--tls-dir", "Connect with the certificate in this directory.  [env: NOKV_TLS_DIR]")
"""Adds `--tls-dir` to a command that connects to a cluster."""
cluster_tls_option = _tls_option("--cluster-tls-dir", "Connect to the cluster with the certificates in this directory.")
"""Adds `--cluster-tls-dir` to a gateway, whose `--tls-dir` is for its own clients."""


def current_tls_dir() -> str | None:
    """Return the folder of the running command's certificate, or None.

    The order is `--tls-dir`, the named connection, NOKV_TLS_DIR, and the client certificate of the local cluster."""
    ctx = click.get_current_context(silent=True)
    if ctx is None:
        return None
    return given_tls_dir() or ctx.meta.get(NAMED_TLS_DIR) or ctx.meta.get(_TLS_DIR)


def given_tls_dir() -> str | None:
    """Return `--tls-dir`, unless it is the value of NOKV_TLS_DIR, which does not override a named connection."""
    ctx = click.get_current_context()
    source = ctx.get_parameter_source(ctx.meta.get(_TLS_PARAMETER, ""))
    is_inherited = source is click.core.ParameterSource.ENVIRONMENT and "NOKV_TLS_DIR" in os.environ
    return None if source is None or is_inherited else ctx.meta[_TLS_DIR]


def current_tls() -> Tls | None:
    """Load the running command's certificate. Return None if it has none."""
    from nokv.rpc.tls import load_tls

    return load_tls(current_tls_dir())


def current_admin(coordinators: Sequence[str] = (), **settings: Unpack[Settings]) -> Admin:
    """Return an `Admin` of these coordinators, with the running command's certificate."""
    from nokv.admin.core.system import connect_admin

    return connect_admin(coordinators, current_tls(), **settings)


def current_coordinators() -> list[str]:
    """Return the coordinators of the running command's cluster, or an empty list if it has not named one."""
    ctx = click.get_current_context(silent=True)
    return [] if ctx is None else list(ctx.meta.get(_COORDINATORS, ()))


def current_folder() -> LocalCluster | None:
    """Return the description of the running command's cluster, or None unless a folder has named it."""
    folder: LocalCluster | None = click.get_current_context().meta.get(_LOCAL_CLUSTER)
    return folder


def current_processes(role: str) -> dict[int, str] | None:
    """Return the addresses of the stores or meta-roots by id, or None unless the target is a local cluster."""
    if (cluster := current_folder()) is None or cluster.outside is not None:
        return None
    return {record.id: record.address for record in cluster.role(role)}


def _remember_coordinators(coordinators: list[str]) -> None:
    if (ctx := click.get_current_context(silent=True)) is not None:
        ctx.meta[_COORDINATORS] = coordinators


def load_cluster(directory: str) -> LocalCluster:
    """Load a local cluster's description. If it uses TLS, the running command adopts its client certificate."""
    from nokv.local.cluster import LocalCluster

    cluster = LocalCluster.load(directory)
    ctx = click.get_current_context(silent=True)
    if ctx is not None:
        ctx.meta[_LOCAL_CLUSTER] = cluster
        if cluster.client_tls_dir is not None:
            ctx.meta.setdefault(_TLS_DIR, cluster.client_tls_dir)
    _remember_coordinators(cluster.coordinator_addresses)
    return cluster


class _Kind(NamedTuple):
    """One kind of target."""

    description: str
    flags: tuple[str, ...]  # the hidden options that name only this kind; messages show the first


_KINDS = {
    "workdir": _Kind("a database directory", ("--workdir",)),
    "directory": _Kind("the directory of a local cluster", ("--dir",)),
    "coordinator": _Kind("a coordinator's HOST:PORT", ("--coordinator", "--coordinator-addr", "--pd-addr")),
}
"""The kinds of target, by the name of the parameter that a command receives for each."""


def db_option[F: Callable[..., Any]](
    *kinds: str, required: bool = False, env: bool = True, unless: tuple[str, ...] = (), note: str = ""
) -> Callable[[F], F]:
    """Add `--db` to a command, along with the hidden option of each kind of target that it accepts.

    `kinds` are "workdir", "directory" and "coordinator". The command receives one parameter of that name for each, and
    at most one of them is set. NOKV_DB is the default if `env` is true and none of the parameters in `unless` is set.
    `note` is appended to the help text.
    """
    wanted = _listed([_KINDS[kind].description for kind in kinds])
    aliases = _listed([_KINDS[kind].flags[0] for kind in kinds]) + (", respectively" if len(kinds) > 1 else "")
    help_text = f"{wanted[0].upper()}{wanted[1:]}. Also spelled {aliases}. {note}".strip()
    if env:
        help_text += "  [env: NOKV_DB]"

    def decorate(function: F) -> F:
        @functools.wraps(function)
        def resolve(*args: Any, db: str | None, **given: Any) -> Any:
            """Turn `--db` or NOKV_DB into the parameter of its kind, as if that kind's own option had been given."""
            # 1. At most one option may name the target. NOKV_DB applies only if none does.
            named = [] if db is None else ["--db"]
            named += [_KINDS[kind].flags[0] for kind in kinds if given[kind] not in (None, ())]
            if len(named) > 1:
                raise UsageError(f"{' and '.join(named)} exclude each other", hint="give one of them")
            if env and not named and not any(given[name] for name in unless):
                db = os.environ.get("NOKV_DB") or None

            # 2. Detect the kind of the target, and pass it as the parameter of that kind.
            if db is not None:
                kind, value, _ = use_target(db)
                if kind == "workdir" and kind not in kinds:
                    kind = "directory"  # A command for clusters reports the missing cluster.json itself, or creates it.
                if kind not in kinds:
                    raise UsageError(f"this command needs {wanted}, and was given {_KINDS[kind].description}")
                given[kind] = (value,) if kind == "coordinator" else value
                click.get_current_context().params[kind] = given[kind]
            elif required and not named:
                raise UsageError("no target was given", hint=f"name {wanted} with --db")
            return function(*args, **given)

        # Declare the hidden option of each kind, and then `--db`.
        command: Any = resolve
        for kind in kinds:
            settings: dict[str, Any] = {"type": click.Path()}
            if kind == "coordinator":
                settings = {"multiple": True, "shell_complete": complete_connections}
            command = click.option(*_KINDS[kind].flags, kind, hidden=True, **settings)(command)
        return cast(F, click.option("--db", metavar="TARGET", type=TargetPath(), help=help_text)(command))

    return decorate


def _listed(words: list[str]) -> str:
    """Join alternatives in the form "a, b or c"."""
    return " or ".join(filter(None, [", ".join(words[:-1]), words[-1]]))


workdir_option = db_option("workdir", required=True)
timeout_option = click.option(
    "--timeout",
    "timeout_s",
    type=float,
    default=10.0,
    show_default=True,
    help="Seconds to wait for each request to a cluster.",
)


def target_options[F: Callable[..., Any]](function: F) -> F:
    """Add the options of a command that works on a directory or a cluster. The command receives `target`."""

    @functools.wraps(function)
    def collect(
        workdir: str | None, directory: str | None, coordinator: tuple[str, ...], family: str | None, **given: Any
    ) -> Any:
        return function(target=_target(workdir, directory, coordinator, family), **given)

    text = "Use this column family instead of the default one."
    family = click.option("--family", metavar="NAME", help=text)
    return cast(F, db_option("workdir", "directory", "coordinator")(family(tls_option(collect))))


def database_options[F: Callable[..., Any]](function: F) -> F:
    """Add the options that name a directory or a cluster, with all its families. The command receives `target`."""

    @functools.wraps(function)
    def collect(workdir: str | None, directory: str | None, coordinator: tuple[str, ...], **given: Any) -> Any:
        return function(target=_target(workdir, directory, coordinator, family=None), **given)

    return cast(F, db_option("workdir", "directory", "coordinator")(tls_option(collect)))


def _target(workdir: str | None, directory: str | None, coordinator: tuple[str, ...], family: str | None) -> Target:
    check_not_hidden(family or "")
    coordinators = [] if workdir is not None else coordinators_of(coordinator, directory)
    if workdir is None and not coordinators:
        raise UsageError("nothing to work on", hint="--db DIRECTORY, or --db HOST:PORT of a coordinator")
    return Target(workdir, coordinators, family, directory)


def cluster_options[F: Callable[..., Any]](function: F) -> F:
    """Add the options of a command that works on a running cluster. The command receives `coordinators`."""

    @functools.wraps(function)
    def collect(directory: str | None, coordinator: tuple[str, ...], **given: Any) -> Any:
        coordinators = coordinators_of(coordinator, directory)
        if not coordinators:
            raise UsageError("no coordinator to ask", hint="--db HOST:PORT, or --db DIRECTORY of a local cluster")
        return function(coordinators=coordinators, **given)

    return cast(F, db_option("directory", "coordinator")(tls_option(collect)))


def _timestamp(_ctx: click.Context, _param: click.Parameter, value: str | None) -> int | None:
    if value is None or value == "now":
        return None
    from nokv.backup.times import parse_timestamp

    return parse_timestamp(value)


at_option = click.option(
    "--at",
    "timestamp",
    metavar="TIME",
    callback=_timestamp,
    help="Use the data as of this time: a timestamp from `nokv backup mark`, Unix seconds, 2026-03-01T14:30 or "
    "'5m ago'.  [default: now]",
)


def coordinators_of(coordinators: tuple[str, ...], directory: str | None = None) -> list[str]:
    """Return the coordinators of the local cluster, the options or NOKV_COORDINATOR, in that order. May be empty."""
    if directory is not None:
        return load_cluster(directory).coordinator_addresses
    texts = coordinators or tuple(filter(None, [os.environ.get("NOKV_COORDINATOR", "")]))
    if len(texts) == 1 and is_connection_name(texts[0]):
        return coordinators_at(texts[0])
    addresses = [part.strip() for text in texts for part in text.split(",") if part.strip()]
    _remember_coordinators(addresses)
    shield_output_from(",".join(addresses))
    return addresses


def coordinators_at(text: str) -> list[str]:
    """Return the coordinators of the cluster that `text` names, in any form that `--db` takes."""
    kind, address, _ = use_target(text)
    if kind == "workdir":
        problem = f"{text} is not a cluster" if os.path.exists(address) else f"there is no folder {text}"
        raise UsageError(problem, hint="name a folder that `nokv cluster init` wrote, or a coordinator's HOST:PORT")
    return coordinators_of((address,), address if kind == "directory" else None)


def open_target(
    target: Target,
    *,
    write: bool,
    timeout_s: float,
    create_family: bool = False,
    create: bool = False,
    at: int | None = None,
) -> BulkRows:
    """Open a directory or connect to a cluster for a bulk transfer. The result is a context manager.

    With `at`, a cluster's rows are all read at this timestamp, or at the present one if it is 0.
    """
    if target.workdir is not None:
        from nokv.backup.opening import open_directory, require_readable
        from nokv.backup.transfer.directory import DirectoryRows

        require_readable(target.workdir, write=write)
        db = open_directory(target.workdir, write=write, create=create, join=True)
        try:
            return DirectoryRows(db, target.family, create_family=create_family)
        except BaseException:
            db.close()
            raise

    from nokv.backup.transfer.cluster import ClusterRows
    from nokv.client.hold import HOLD_MS

    store = ClusterRows.connect(target.coordinators, timeout_s=timeout_s, tls_dir=current_tls_dir())
    try:
        if at is not None:
            store.pin(at, renew_ms=HOLD_MS)
        if target.family is not None:
            store = store.family(target.family, create=create_family)
    except BaseException:
        store.close()
        raise
    return store


@contextmanager
def open_data(target: Target, *, write: bool, timeout_s: float) -> Iterator[Any]:
    """Open the target as a program would, and yield the database, the client or the family. Every write is synced."""
    if target.workdir is None:
        from nokv import connect

        with connect(target.coordinators, timeout_s=timeout_s, tls_dir=current_tls_dir()) as client:
            yield client if target.family is None else client.family(target.family)
        return
    from nokv.backup.opening import open_for_keys

    with open_for_keys(target.workdir, write=write) as db:
        yield db if target.family is None else db.family(target.family)


def parse_peers(texts: tuple[str, ...], option: str) -> dict[int, str]:
    """Parse the values of a repeatable option, each a comma-separated list of `id=host:port`."""
    from nokv.rpc.tls import split_address

    peers: dict[int, str] = {}
    for part in (piece.strip() for text in texts for piece in text.split(",")):
        number, _, address = part.partition("=")
        if not number.isdecimal() or int(number) == 0:
            raise UsageError(f"{option} {part!r} is not id=host:port", hint=f"for example {option} 1=127.0.0.1:2380")
        split_address(address, option)
        if int(number) in peers:
            raise UsageError(f"{option}: id {number} appears twice")
        peers[int(number)] = address
    return peers

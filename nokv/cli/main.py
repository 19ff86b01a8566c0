"""The `nokv` command: its list of subcommands, its exit codes and the format of its errors.

Exit codes: 0 success, 1 failure, 2 usage error or missing extra, 3 not found, 4 refused in the current state, 5
unavailable or timed out, 6 corruption, 7 certificate refused, 130 interrupted. An error is printed to stderr as up to
three lines: what happened, why, and what to do next. A traceback is printed only with `--debug` or NOKV_DEBUG=1. A
closed output pipe is not reported.

Scripts run `nokv get` in loops, so a command must not pay for importing the others, or gRPC. `SECTIONS` therefore names
each command's module as text, and `LazyGroup` imports it on first use. For the same reason, this package imports many
modules inside the functions that need them.

A command does not print its own errors. It raises a NoKVError, whose class has the exit code and whose hint becomes the
"next" line. `run_command` is the one place that catches them, and `explained` converts any other exception. The shell
builds on these two, so an error reads the same there.
"""

import _thread
import errno
import gc
import importlib
import io
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NoReturn

try:
    import click
except ImportError:  # no command works without click
    from nokv.cli.missing import exit_without_extra

    exit_without_extra("nokv", "server", "click")

from nokv.cli.examples import epilog_of
from nokv.cli.paths import interpret_paths
from nokv.cli.streams import (
    discard_output,
    is_output_unread,
    protect_standard_error,
    replace_closed_output,
)
from nokv.env.collector import begin_startup
from nokv.env.descriptors import fill_standard_descriptors
from nokv.errors import KeyLocked, NoKVError, NotFound, UsageError

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem


class LazyGroup(click.Group):
    """A group that imports a subcommand's module only when that subcommand runs or prints its own help.

    `lazy` maps a name to ("module:attribute", one line of help), so that `nokv --help` and completion import nothing.
    A module that begins with a dot is in `nokv.cli.commands`. Names in `hidden` are aliases, which work but are not
    listed. `sections` maps each heading to its names.
    """

    def __init__(
        self,
        *args: Any,
        lazy: dict[str, tuple[str, str]],
        hidden: tuple[str, ...] = (),
        sections: Mapping[str, Collection[str]] | None = None,
        **kwargs: Any,
    ) -> None:
        super().__init__(*args, **kwargs)
        self.lazy = lazy
        self.hidden_names = hidden
        self.sections = sections or {}
        # A group without an example of its own shows that of its first subcommand that has one.
        if self.epilog is None and "Example" not in (self.help or "") and not self.invoke_without_command:
            examples = (epilog_of(location) for name, (location, _) in lazy.items() if name not in hidden)
            self.epilog = next(filter(None, examples), None)

    def summaries(self) -> dict[str, str]:
        """Return the name and one line of help of each subcommand, without the aliases."""
        return {name: text for name, (_, text) in self.lazy.items() if name not in self.hidden_names}

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self.lazy)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in self.lazy:
            return None
        location, _ = self.lazy[cmd_name]
        module, attribute = location.split(":")
        command = getattr(importlib.import_module(module, "nokv.cli.commands"), attribute)
        assert isinstance(command, click.Command)
        interpret_paths(command)
        if command.epilog is None:
            command.epilog = epilog_of(location)
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if args and args[0] not in self.lazy and not args[0].startswith("-") and not ctx.resilient_parsing:
            from nokv.cli.suggestions import nearest, suggested_command

            word = args[0]
            if ctx.parent:
                near = nearest(word, self.lazy)
            else:  # At the top level, the word may also be a subcommand whose group was left out.
                near = suggested_command(word, self.lazy)
            hint = f" Did you mean `{near.replace(', or ', '` or `')}`?" if near else ""
            raise click.UsageError(f"no such command `{word}`.{hint}", ctx)
        return super().resolve_command(ctx, args)

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Complete from `lazy`. Click's own method would import every candidate to get its line of help."""
        from click.shell_completion import CompletionItem

        summaries = self.summaries()
        commands = [CompletionItem(name, help=summaries[name]) for name in summaries if name.startswith(incomplete)]
        return commands + click.Command.shell_complete(self, ctx, incomplete)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands under their headings, and those that belong to no section under "Commands"."""
        unlisted = self.summaries()
        width = max(map(len, unlisted), default=0)
        for heading, names in [*self.sections.items(), ("Commands", list(unlisted))]:
            rows = [(name.ljust(width), unlisted.pop(name)) for name in names if name in unlisted]
            if rows:
                with formatter.section(heading):
                    formatter.write_dl(rows)


class Interrupted(NoKVError):
    """The command was interrupted by Ctrl-C."""

    exit_code = 130


_OS_HINTS = {
    errno.ENOENT: "check the path",
    errno.ENOSPC: "free some space, then run the same command again",
    errno.EDQUOT: "free some space, then run the same command again",
    errno.EACCES: "check the permissions",
    errno.EPERM: "check the permissions",
    errno.EROFS: "the file system is read-only",
    errno.EMFILE: "raise the limit of open files: ulimit -n",
}

_EXTRAS = {
    "starlette": "dashboard",
    "uvicorn": "dashboard",
    "anycrc": "redis",
    "cryptography": "tls",
    "prompt_toolkit": "shell",
    "pygments": "shell",
}
"""The extra that installs a package. The packages that are not listed come with the extra `server`."""

SECTIONS: dict[str, dict[str, tuple[str, str]]] = {
    "Read and write": {
        "shell": ("nokv.cli.shell_options:shell", "Open an interactive prompt."),
        "get": (".data.keys:get", "Print the values of keys."),
        "exists": (".data.keys:exists", "Say whether keys exist."),
        "put": (".data.keys:put", "Store a value, optionally with a time to live."),
        "edit": (".data.edit:edit", "Change a value in your editor."),
        "patch": (".data.records:patch", "Change fields of a declared record."),
        "del": (".data.keys:delete", "Delete keys by name, prefix or range."),
        "ttl": (".data.keys:ttl", "Print the time until a key expires."),
        "expire": (".data.keys:expire", "Set or remove the time to live of a key."),
        "scan": (".data.keys:scan", "List keys and values in order."),
        "keys": (".data.keys:keys", "List the keys that match a pattern."),
        "count": (".data.keys:count", "Count the keys in a range."),
        "sql": (".data.sql:sql", "Answer an SQL query on the declared families."),
        "tail": (".data.tail:tail", "Print changes as they happen."),
        "families": (".data.space:families", "List the column families with their keys and bytes."),
        "family": (".data.family:family", "Create or drop a column family."),
        "describe": (".data.records:describe", "Show the fields and indexes of a declared family."),
        "index": (".data.index:index", "Add, drop or rebuild an index."),
        "txn": (".data.txn:txn", "Run several reads and writes as one transaction."),
    },
    "Move data": {
        "import": (".data.importing.command:import_", "Load JSON Lines, CSV, LevelDB or RocksDB."),
        "export": (".data.export:export", "Write keys and values as JSON Lines or CSV."),
        "copy": (".data.copy:copy", "Copy between directories, clusters, etcd and TiKV."),
        "backup": (".data.backup:backup", "Create, verify, restore and prune backups."),
        "digest": (".data.backup:digest", "Print a checksum of all data, to compare two copies."),
        "migrate": (".directory.migrate:migrate", "Turn a directory into a cluster, or back."),
    },
    "Monitor and diagnose": {
        "status": (".data.status:status", "Summarize the health of a directory or a cluster."),
        "top": (".data.top:top", "Show health, load and leaders live."),
        "dashboard": (".servers.dashboard:dashboard", "Serve a live web page about a cluster."),
        "stats": (".data.stats:stats", "Print internal counters and sizes."),
        "hot": (".cluster.diagnostics:hot", "Find the busiest keys, and their clients."),
        "slow": (".cluster.diagnostics:slow", "List recent slow requests."),
        "blockers": (".cluster.diagnostics:blockers", "List locks, snapshots and watchers by client."),
        "release": (".cluster.diagnostics:release", "End a client's hold on old versions."),
        "elections": (".cluster.diagnostics:elections", "List recent leader changes with their reasons."),
        "explain": (".data.explain:explain", "Time each stage of a read."),
        "watch": ("nokv.cli.watch:watch", "Run another command repeatedly."),
        "doctor": ("nokv.cli.doctor:doctor", "Check limits, ports, clock, disk and certificates."),
        "bench": (".data.bench:bench", "Measure the speed of this machine or of a cluster."),
    },
    "Maintain storage": {
        "du": (".data.space:du", "Show the space by family and by prefix."),
        "compact": (".data.keys:compact", "Free the disk space of deleted and expired data."),
        "check": (".data.check:check", "Verify the checksums of a directory, and all indexes."),
        "repair": (".directory.repair:repair", "Salvage a damaged directory."),
    },
    "Operate a cluster": {
        "cluster": (".cluster.local:cluster", "Start, stop and test a cluster on this machine."),
        "regions": (".cluster.routes:regions", "List regions with their leaders and replicas."),
        "region": (".cluster.region:region", "Show, split, merge, move, check or recover a region."),
        "stores": (".cluster.stores:stores", "List stores with their state and size."),
        "store": (".cluster.stores:store", "Drain or remove a store."),
        "root": (".cluster.root:root", "Inspect the meta-root and change its members."),
        "upgrade": (".cluster.upgrade:upgrade", "Upgrade a cluster one process at a time."),
        "cert": (".cluster.cert:cert", "Create TLS certificates."),
        "config": (".cluster.config:config", "Validate or print a topology file."),
    },
    "Run a server": {
        "serve": (".servers.planes:serve", "Run a store, which holds a cluster's data."),
        "coordinator": (".servers.planes:coordinator", "Run a coordinator, which routes clients."),
        "meta-root": (".servers.planes:meta_root", "Run a meta-root, which holds the cluster metadata."),
        "grpc": (".servers.data_service:grpc", "Serve a directory or a cluster to gRPC clients."),
        "redis": (".servers.redis:redis", "Serve a directory or a cluster to Redis clients."),
        "etcd": (".servers.etcd:etcd", "Run a server that implements the etcd v3 API."),
    },
    "Inspect internals": {
        "lease": (".cluster.coordinator:status", "List coordinators and show which holds the lease."),
        "execution": (".cluster.execution:execution", "Show a store's recent requests and region changes."),
        "wal": (".directory.files:wal", "Print the records of a write-ahead log."),
        "manifest": (".directory.files:manifest", "List the tables, value files and column families."),
        "sst": (".directory.files:sst", "Print the contents of a table file."),
        "blob": (".directory.files:blob", "Print the contents of a value file."),
        "check-history": (".cluster.check_history:check_history", "Check a recorded history for anomalies."),
    },
    "Help": {
        "help": ("nokv.cli.manual:help_", "Show the help of a command."),
        "man": ("nokv.cli.manual:man", "Show or install the man pages."),
        "completion": ("nokv.cli.manual:completion", "Print a completion script for bash, zsh or fish."),
        "version": ("nokv.cli.version:version", "Print the versions of NoKV and its dependencies."),
    },
}
"""Every command by its heading in `nokv help all`, with its location and its line of help (see `LazyGroup`)."""
ALIASES = {"pd": "coordinator", "delete": "del"}
COMMANDS = {name: entry for section in SECTIONS.values() for name, entry in section.items()}
COMMANDS |= {alias: COMMANDS[name] for alias, name in ALIASES.items()}


COMMON = {
    "Read and write": {
        "shell": "Open an interactive prompt.",
        "get, put, del": "Read, store and delete keys.",
        "scan, count": "List or count the keys of a range.",
        "import, export, copy": "Move data between files and databases.",
    },
    "Operate": {
        "backup": "Create, verify and restore backups.",
        "status, top": "Show the health, once or live.",
        "du, compact": "Show or free disk space.",
        "check, repair": "Verify or salvage a directory.",
        "migrate": "Turn a directory into a cluster: `migrate run`.",
        "cluster": "Start and stop a cluster.",
        "redis, grpc": "Serve the data to programs in other languages.",
    },
}
"""The commands that `nokv --help` lists, which has to fit one screen. A new command needs no entry here."""


class MainGroup(LazyGroup):
    """The `nokv` command itself. Its help has the common commands, and `nokv help all` has the rest."""

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(len(names) for rows in COMMON.values() for names in rows)
        for heading, rows in COMMON.items():
            with formatter.section(heading):
                formatter.write_dl([(names.ljust(width), text) for names, text in rows.items()])

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        formatter.write_paragraph()
        formatter.write_text(f"`nokv help all` lists all {len(self.summaries())} commands, --debug and --version.")
        formatter.write_text("`nokv help COMMAND` explains one. Example: nokv get user:1 --db data")

    def whole_help(self, ctx: click.Context) -> str:
        """Return the help with all options and commands."""
        formatter = ctx.make_formatter()
        for write in (self.format_usage, self.format_help_text, super().format_options, super().format_epilog):
            write(ctx, formatter)
        return formatter.getvalue().rstrip()


def _print_version(ctx: click.Context, _param: click.Parameter, value: bool) -> None:
    if value and not ctx.resilient_parsing:
        from nokv import __version__

        click.echo(f"nokv {__version__}")
        ctx.exit()


@click.group(
    cls=MainGroup,
    lazy=COMMANDS,
    hidden=tuple(ALIASES),
    sections=SECTIONS,
    epilog="\b\nExamples:\n  nokv import people.csv --db data\n  nokv get user:1 --db data\n  nokv help cluster up",
    context_settings={"help_option_names": ["-h", "--help"], "auto_envvar_prefix": None},
)
@click.option("--debug", is_flag=True, envvar="NOKV_DEBUG", help="Print a traceback with each error.")
@click.option(
    "--version",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_print_version,
    help="Print the version and exit.",
)
def cli(debug: bool) -> None:
    """NoKV is an ordered key-value store that starts as a Python library and grows into a replicated cluster. Commands
    take their target as --db TARGET, or from NOKV_DB: a database directory, a cluster's folder, or HOST:PORT.
    """
    if debug:
        os.environ["NOKV_DEBUG"] = "1"


def main(argv: list[str] | None = None) -> NoReturn:
    """Run one command and exit the process with one of the codes in the module docstring."""
    begin_startup()
    code = run(argv)
    gc.freeze()  # skip the interpreter's final garbage collection, which only delays the exit
    sys.exit(code)


def etcd_main() -> NoReturn:
    """Entry point of `nokv-etcd`, which is the same as `nokv etcd`."""
    main(["etcd", *sys.argv[1:]])


def redis_main() -> NoReturn:
    """Entry point of `nokv-redis`, which is the same as `nokv redis`."""
    main(["redis", *sys.argv[1:]])


def run(argv: list[str] | None = None) -> int:
    """Run one `nokv` command and return its exit code. Errors are printed, not raised."""
    return run_command(cli, argv, "nokv")


def run_command(
    command: click.Command,
    argv: list[str] | None = None,
    name: str | None = None,
    *,
    report: Callable[[NoKVError, str], None] | None = None,
) -> int:
    """Run any click command with this module's error handling, and return its exit code.

    If `report` is given, `report(error, why)` is called instead of printing the error.
    """
    fill_standard_descriptors()
    protect_standard_error()
    replace_closed_output()
    with _terminating_cleanly():
        return _run_command(command, argv, name, report)


class _Termination:
    """A signal handler that raises KeyboardInterrupt once, and makes sure that the exception is not lost."""

    def __init__(self) -> None:
        self.first_signal: int | None = None
        self.previous_hook = sys.unraisablehook
        self._unwinding: KeyboardInterrupt | None = None

    def on_signal(self, number: int, _frame: object) -> None:
        if self.first_signal is None:
            self.first_signal = number
        if self._unwinding is None:  # `timeout` sends the signal twice, and the second one must not stop the cleanup.
            self._unwinding = KeyboardInterrupt()
            raise self._unwinding

    def on_unraisable(self, lost: sys.UnraisableHookArgs) -> None:
        """Send the signal again if Python has dropped our exception, which it does inside a finalizer."""
        if self._unwinding is not None and lost.exc_value is self._unwinding:
            _thread.start_new_thread(self._send_again, (threading.get_ident(),))
        else:
            self.previous_hook(lost)

    def _send_again(self, thread: int) -> None:
        assert self.first_signal is not None
        time.sleep(0.01)  # Let `on_unraisable` return first.
        self._unwinding = None
        signal.pthread_kill(thread, self.first_signal)


@contextmanager
def _terminating_cleanly() -> Iterator[None]:
    """SIGTERM and SIGHUP unwind the command as Ctrl-C does, and then end the process by that signal.

    By default these signals end a process at once, which would leave temporary files and child processes behind. A
    signal that is ignored, as under `nohup`, or that has a handler already is left alone.
    """
    termination = _Termination()
    # Each access to a method makes a new object, so these two are kept for the comparisons below.
    interrupt = termination.on_signal
    unraisable = termination.on_unraisable
    numbers = [number for number in (signal.SIGTERM, signal.SIGHUP) if signal.getsignal(number) is signal.SIG_DFL]
    if threading.current_thread() is not threading.main_thread():
        numbers = []  # Only the main thread may install handlers.
    for number in numbers:
        signal.signal(number, interrupt)
    if numbers:
        sys.unraisablehook = unraisable
    try:
        yield
    finally:
        # Remove only our own handlers, because a command such as a server may have installed others.
        if sys.unraisablehook is unraisable:
            sys.unraisablehook = termination.previous_hook
        for number in numbers:
            if signal.getsignal(number) is interrupt:
                signal.signal(number, signal.SIG_DFL)
        if termination.first_signal is not None:
            signal.raise_signal(termination.first_signal)


def _run_command(
    command: click.Command, argv: list[str] | None, name: str | None, report: Callable[[NoKVError, str], None] | None
) -> int:
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")  # silence gRPC's log of failed handshakes; we report the cause
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")  # escape characters that the encoding lacks
    stderr = sys.stderr
    try:
        result = command.main(args=argv, prog_name=name, standalone_mode=False)
        sys.stdout.flush()
        return result if isinstance(result, int) else 0
    except click.exceptions.Exit as stop:
        return stop.exit_code
    except click.exceptions.NoArgsIsHelpError as error:  # a group without a command: the same as --help
        click.echo(error.format_message())
        return 0
    except (BrokenPipeError, SystemExit) as stop:
        # Click turns a broken pipe into SystemExit(1), after it has wrapped both streams to ignore further errors.
        if isinstance(stop, SystemExit) and (stop.code != 1 or sys.stderr is stderr):
            raise
        if not is_output_unread():  # It was another pipe, such as the FILE of an export, which now lacks rows.
            return _report_failure(NoKVError("the reader of a pipe has closed it before the end"), argv, report)
        discard_output()  # The reader has all that it wants, so exit silently like other filters.
        return 0
    except (Exception, KeyboardInterrupt) as error:  # the top level reports every error
        return _report_failure(error, argv, report)


def _report_failure(
    error: BaseException, argv: list[str] | None, report: Callable[[NoKVError, str], None] | None = None
) -> int:
    """Report the exception that has ended a command, and return its exit code."""
    words = sys.argv[1:] if argv is None else argv
    ours, why = explained(error, words)
    if report is None:  # the shell adds its own target to a command
        from nokv.cli.hints import completed

        ours.hint = completed(ours.hint, words, cli)
    (report or report_error)(ours, why)
    return ours.exit_code


def explained(error: BaseException, words: list[str]) -> tuple[NoKVError, str]:
    """Convert an exception into a NoKVError with an exit code and a hint, and return it with the text of its cause.

    `words` is the command line that raised the exception.
    """
    if isinstance(error, click.Abort | KeyboardInterrupt):
        return Interrupted("interrupted"), _why(error)
    if isinstance(error, click.ClickException):
        context = getattr(error, "ctx", None)
        hint = f"{context.command_path} --help" if context is not None else ""
        if pasted := [word for word in words if word.startswith(("–", "—"))]:
            hint = f"retype the dashes of {pasted[0]}: they are typographic, probably from copying"
        return UsageError(error.format_message(), hint=hint), ""

    _print_traceback_if_debugging()
    full_disk = _full_disk(error)
    if isinstance(error, KeyLocked):
        from nokv.api.hints import Hint

        error.hint = error.hint or Hint("blockers", note="names the client that holds the lock")
    if isinstance(error, NoKVError):
        error.hint = error.hint or (_OS_HINTS[errno.ENOSPC] if full_disk else "")
        return error, _why(error)
    if isinstance(error, ModuleNotFoundError):
        package = (error.name or "").partition(".")[0]
        if package == "nokv":
            what = f"this build of nokv has no module {error.name}"
            hint = "reinstall nokv, or build its extensions"
        else:
            what = f"this command needs the package {error.name}"
            hint = f"in a clone of NoKV, run: pip install '.[{_EXTRAS.get(package, 'server')}]'"
        return UsageError(what, hint=hint), ""
    if isinstance(error, OSError):
        where = f"{error.filename}: " if error.filename else ""
        kind = NotFound if error.errno == errno.ENOENT else NoKVError
        return kind(f"{where}{error.strerror or error}", hint=_OS_HINTS.get(error.errno or 0, "")), _why(error)
    if full_disk is not None:  # The error is a consequence of the full disk, and not a bug.
        what = f"{full_disk.strerror}: {full_disk.filename or 'the disk'}"
        return NoKVError(what, hint=_OS_HINTS[errno.ENOSPC]), str(error)
    bug = NoKVError(f"{type(error).__name__}: {error}", hint="run again with --debug and report it")
    return bug, "this is a bug in nokv"


def _full_disk(error: BaseException | None) -> OSError | None:
    """Return the out-of-space error in the chain of causes of `error`, or None."""
    while error is not None:
        if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
            return error
        error = error.__cause__ or error.__context__
    return None


def _why(error: BaseException) -> str:
    """Return the text of the "why" line: the cause, unless the message contains it, and the notes of both errors.

    Notes say, for example, how much was done before the error. The note that repeats the hint is meant for tracebacks
    and is left out.
    """
    cause = error.__cause__
    cause_text = "" if cause is None else str(cause).strip()
    reasons = [] if cause_text in str(error) else [cause_text]
    for exception in (error, cause):
        repeated_hint = f"hint: {getattr(exception, 'hint', '')}"
        reasons += [note for note in getattr(exception, "__notes__", ()) if note != repeated_hint]
    return "; ".join(reasons)


def report_error(error: NoKVError, why: str) -> None:
    """Print an error to stderr, with one line each for what happened, why, and what to do next."""
    from nokv.api.literal import printable

    lines = [f"nokv: error: {' '.join(str(error).split())}"]
    if why:
        lines.append(f"  why:  {' '.join(why.split())}")
    if error.hint:
        lines.append(f"  next: {error.hint}")
    sys.stderr.write("\n".join(map(printable, lines)) + "\n")


def _print_traceback_if_debugging() -> None:
    if os.environ.get("NOKV_DEBUG", "") not in ("", "0"):
        import traceback

        from nokv.api.literal import printable

        sys.stderr.write("\n".join(map(printable, traceback.format_exc().split("\n"))))


if __name__ == "__main__":
    main()

"""A shell session: runs lines against a target and prints their results. It does not depend on a terminal.

The shell has no data commands of its own. A line is a `nokv` command without its target, and the session adds the
target, the family and the output format. Only the commands that change the session itself, such as `use` and `begin`,
are implemented here. A line is parsed (`grammar.py`), admitted or refused in the session's state, given a sink for its
output (`sinks.py`), and then run in one of three places:

- A quick command runs on a thread of this process, so that it can use the open database and the transaction, and so
  that Ctrl-C can abandon it (`runner.py`).
- A command that may ask a question, or that cannot block because it names keys of a directory, runs on the main thread.
- Any other command runs in a child process (`child.py`), where Ctrl-C lets it clean up.

A script may continue after an error. If that error was inside a transaction, the transaction is spoiled: it refuses
further writes and its commit, so that a script never commits only a part of it. At the prompt, the user sees the error
and decides.
"""

import os
import sys
import time
from collections.abc import Callable
from typing import Any

import click

from nokv.api import Store, Transaction
from nokv.api.literal import format_literal
from nokv.cli.host import Data
from nokv.cli.main import explained
from nokv.cli.output import counted, fitted, note
from nokv.cli.selection import Selection
from nokv.cli.theme import THEMES, current_theme
from nokv.cli.words import Forms
from nokv.cluster.keyspace import PLAIN_NAME
from nokv.cluster.keytext import owner_of
from nokv.errors import NoKVError, NotFound, NotSupported, PreconditionFailed, ReadOnly, UsageError
from nokv_shell.commands import DATA, IN_FAMILY, OWN, QUICK, WRITES, is_read_only
from nokv_shell.grammar import Command, intended_command, parse, takes_bytes
from nokv_shell.help import help_text
from nokv_shell.opening import open_target
from nokv_shell.results import Results
from nokv_shell.runner import routed, run_interruptibly
from nokv_shell.sinks import Pager, ReaderGone, Sink, onward_sink, pager_command
from nokv_shell.target import Target, named_target, names_target, target_options
from nokv_shell.why import Failure, why_text

SCAN_LIMIT = 20
"""The default number of rows on a terminal without a pager."""
CLEAR_SCREEN = "\x1b[H\x1b[2J"
POINT_ARGUMENTS = {"get": 1, "put": 2, "del": 1}
"""The commands that can work on a single key, and their number of arguments when they do."""
KEY_COMMANDS = frozenset({"get", "exists", "ttl", "expire", "put", "patch", "del"})
KEY_OPTIONS = frozenset({"--family", "--ttl", "--keep-ttl", "--raw", "--json", "--output", "--typed"})
"""With no other options than these, the KEY_COMMANDS read or write only the keys that they name."""
REFRESH_S = 0.01
"""Lines that were read together share the refresh of a directory for at most this long."""
SETTINGS = {
    "output": ("table", "json", "jsonl"),
    "theme": tuple(THEMES),
    "pager": ("on", "off"),
    "timing": ("on", "off"),
}


class Session:
    """The state of one shell. `write(text)` prints a chunk of output. Call `run` only from the main thread."""

    def __init__(self, target: Target, write: Callable[[str], None], *, output: str = "table") -> None:
        self.target = target
        self.settings = {"output": output, "theme": current_theme(), "pager": "on", "timing": "off"}
        self.writable = False
        self.terminal = False  # `write` goes to a terminal
        self.interactive = False  # the user sees each result before typing the next line
        self.reads_input = False  # standard input is free for commands, because it is not the script
        self.reads_ahead = False  # lines are read before their turn, and `expect_changes` is called when more are
        self.forms = Forms.NAMED  # the bare words that stand for other bytes than their text
        self.family: str | None = None  # selected by `use`; None is the plain one
        self.transaction: Transaction | None = None
        self.writes = 0  # number of writes in the open transaction
        self.failure: Failure | None = None  # the latest error, which `\why` explains
        self.just_failed = False  # that error is from the latest line
        self._spoiled = False  # a line of a script's transaction has failed
        self._refreshed: tuple[Store, float] | None = None  # the latest line's database, and when it is due a refresh
        self._write = write
        self._own_commands: dict[str, Callable[..., str]] = {
            "use": self._use,
            "begin": self._begin,
            "commit": self._commit,
            "rollback": self._rollback,
            "help": help_text,
            "\\why": lambda: why_text(self.failure, self.target),
            "\\writemode": self._writemode,
            "\\set": self._set,
            "\\connect": self.connect,
        }

    def run(self, line: str) -> bool:
        """Run one line, and return False if the session should end. Raise NoKVError if the command fails.

        After Ctrl-C, raise KeyboardInterrupt. It has a message if the user needs one, as when a write's outcome is
        unknown.
        """
        began = time.perf_counter()
        command = None
        self.just_failed = False
        try:
            if line.strip().lower() in ("clear", "cls"):
                if not self.interactive:  # A script may mean that keys should be deleted.
                    raise UsageError("clear empties the screen, and only at the prompt", hint="help lists the commands")
                self._write(CLEAR_SCREEN)
                return True
            command = parse(line)
            if command is None:
                return True
            if command.name == "exit" and "--help" not in command.given:
                return False
            self._dispatch(self._expanded(command))
        except BrokenPipeError:
            raise  # the session's own output is closed
        except Exception as raised:  # a failing command must not end the session
            error = self._record_failure(line, command, raised)
            raise error from error.__cause__
        if self.settings["timing"] == "on":
            note(f"({(time.perf_counter() - began) * 1000:,.1f} ms)")
        return True

    def expect_changes(self) -> None:
        """Make the next line see all that other programs have written so far."""
        self._refreshed = None

    def rest(self) -> None:
        """Let other programs write while the session waits for its next line, unless a transaction is open."""
        if self.transaction is None:
            self.expect_changes()
            self.target.unlock()

    def _store(self, *, write: bool) -> Store:
        """Return the open database, which has all that was written before the current line was read.

        Catching up with a directory's writer costs far more than a get, so lines that were read together share that."""
        now = time.monotonic()
        if write or self._refreshed is None or not self.reads_ahead or now >= self._refreshed[1]:
            self._refreshed = self.target.data(write=write), now + REFRESH_S
        return self._refreshed[0]

    def close(self) -> None:
        if self.transaction is not None:
            self._rollback()
        self.target.close()

    @property
    def _is_on_directory(self) -> bool:
        """True if the target is a directory. The name of any other target is a URL."""
        return "://" not in self.target.name

    def _record_failure(self, line: str, command: Command | None, raised: Exception) -> NoKVError:
        """Remember why a line has failed, and return the error to report. `command` is None if it did not parse."""
        error, why = explained(raised, line.split())
        if command is not None and isinstance(raised, click.ClickException):
            error.hint = f"help {command.name}"
        if not self.interactive:
            # A missing key is an answer. After a failed `begin`, the next writes must not run outside a transaction.
            name = intended_command(line) if command is None else command.name
            is_missing_key = name == "get" and isinstance(error, NotFound)
            if name == "begin" or (self.transaction is not None and not is_missing_key):
                self._spoiled = True
        self.failure = Failure(line, command, error, why, self.family)
        self.just_failed = True
        return error

    def _expanded(self, command: Command) -> Command:
        """Return the command that a shorthand stands for, or `command` itself."""
        if command.name == "migrate" and not command.parts and self.interactive and self._is_on_directory:
            return parse("migrate guide") or command
        if command.name == "root-log" and "--help" not in command.given:
            defaults = {"limit": SCAN_LIMIT if self.terminal and not command.onward else 0}
            with command.definition.make_context("root-log", command.words(), default_map=defaults) as context:
                line = "root log --addr '{address}' --from '{first}' --limit '{limit}'".format(**context.params)
                if command.given.keys() & {"--json", "--output"}:
                    line += f" --output {context.params['output']}"
            return parse(f"{line} {command.onward}") or command
        return command

    def _dispatch(self, command: Command) -> None:
        """Admit a command, run it in the place that suits it, and close its sink."""
        lacks_subcommand = isinstance(command.definition, click.Group) and not command.definition.invoke_without_command
        wants_help = "--help" in command.given or lacks_subcommand
        in_process = wants_help or command.name in QUICK or command.name in OWN
        changes_data = False if wants_help else self._admit(command.inner or command)
        asks = command.name == "edit" or (self.interactive and _may_ask(command))
        # At the prompt, the hint for a missing key may read far, so only a plain get, put or del counts there.
        is_small = _is_point(command) if self.interactive else _names_keys(command)
        is_instant = is_small and self._is_on_directory and not command.onward
        if not is_instant:
            self.expect_changes()
        sink = self._sink(command, paged=in_process and not asks)
        succeeded = False
        try:
            if wants_help:
                _on_thread(sink, lambda: _print(help_text(command.path)))
            elif asks or is_instant:
                # An abandoned thread that asks would keep the terminal, and some keys of a directory cannot block.
                routed(sink, lambda: self._run_quick(command, sink))
            elif command.name in OWN:
                _on_thread(sink, lambda: self._run_own(command))
            elif in_process:
                _on_thread(sink, lambda: self._run_quick(command, sink))
            else:
                self._run_in_child(command, sink)
            succeeded = True
        except ReaderGone:  # The pager or the program after | has read all that it wants.
            succeeded = True
        except KeyboardInterrupt as stop:
            # An interrupted write may still take effect, unless it belongs to a transaction that is still open.
            if not str(stop) and self.transaction is None and (changes_data or command.name == "commit"):
                raise KeyboardInterrupt("uncertain, it may have happened or may happen yet") from None
            raise
        finally:
            if not is_instant:  # It may have reopened the directory, or have run a program that writes to it.
                self.expect_changes()
            sink.close(succeeded=succeeded)

    def _admit(self, command: Command) -> bool:
        """Return True if the command changes data. Raise an error if it may not run in the session's current state."""
        name = command.name
        if self.transaction is not None and not _uses_open_store(command):
            # A report may run beside the transaction. So may the session's own commands, except for those that would
            # nest it or reopen its database.
            runs_beside = name in QUICK - DATA or name in OWN.keys() - {"begin", "\\writemode", "\\connect"}
            if not runs_beside:
                raise PreconditionFailed(f"this {name} cannot be part of the transaction", hint="commit or rollback")
        if (name in OWN and name != "begin") or is_read_only(name) or "--dry-run" in command.given:
            return False
        # The guide asks before it changes anything, which replaces `\writemode on`.
        asks_itself = name == "migrate guide" and self.interactive and "--confirm" not in command.given
        if not self.writable and not asks_itself:
            raise ReadOnly("this session does not write", hint="\\writemode on")
        if self._spoiled:
            raise PreconditionFailed("an earlier line of the transaction has failed", hint="rollback")
        return name not in ("begin", "migrate guide")

    def _sink(self, command: Command, *, paged: bool) -> Sink:
        """Return the destination of a command's output: the file or program that it names, a pager, or `write`."""
        if command.onward:
            return onward_sink(command.onward, formats=self._formats(command))
        wants_pager = paged and self.interactive and self.terminal and self.settings["pager"] == "on"
        if wants_pager and (pager := pager_command()):
            return Pager(self._write, pager)
        return Sink(self._write, terminal=self.terminal)

    def _formats(self, command: Command) -> tuple[str, ...] | None:
        """Return the file formats that the command may print, or None for a stored value, which may be anything."""
        if command.name == "get":
            return None
        if command.name == "redis export":
            return ("a Redis dump", "a database file")
        if command.name == "export":
            return ("JSON Lines", "CSV", "TSV") if "--format" in command.given else ("JSON Lines",)
        as_json = command.given.keys() & {"--json", "--output"} or self.settings["output"] != "table"
        return ("JSON Lines",) if as_json or command.name not in QUICK else ()

    # -- commands of nokv ---------------------------------------------------------------------------------------------
    def _words(self, command: Command) -> list[str]:
        """Return the command's arguments, with the session's target and output format added."""
        words = command.words(forms=self.forms, prompt=self.interactive)
        if command.inner is not None:
            if command.inner.name in OWN:
                raise UsageError(f"{command.inner.name} cannot be watched")
            return [*words, *command.inner.path, *self._words(command.inner)]
        if "--decode" in command.options:
            if "--decode" in command.given:  # This is also the name of --text.
                hint = 'write bytes as b"\\x00", and put text that looks like another form in quotes'
                raise UsageError("--decode and --text are for the arguments of nokv, not for the shell", hint=hint)
            words.append("--decode")
        if command.path and not names_target(command):
            words += self.target.naming(command)
        elif command.path and self._calls_own_cluster(command):
            words += self.target.certificate(command)
        if self.family is not None and self._uses_selected_family(command):
            words += ["--family", self.family]
        if self.family is not None and command.name == "describe" and not (command.arguments or names_target(command)):
            words.append(self.family)
        has_format = command.given.keys() & {"--json", "--output"} or command.name == "del"  # it answers "ok"
        if self.settings["output"] != "table" and "--json" in command.options and not has_format:
            words += ["--output", "jsonl"]
        return words

    def _calls_own_cluster(self, command: Command) -> bool:
        """Return True if a line calls a server that it names only by --addr, or names the session's cluster."""
        option = command.options.get("--tls-dir")
        if option is None or option.expose_value:  # A server receives it as a parameter, for its own certificate.
            return False
        named = command.given.keys() & {"--db", *target_options(command)}
        return named == {"--addr"} or self.target.has_name(named_target(command))

    def _uses_selected_family(self, command: Command) -> bool:
        """Return True if `use` applies to a line. Raise UsageError if its target leaves that unclear."""
        if command.name not in IN_FAMILY or "--family" in command.given:
            return False
        if not names_target(command) or self.target.has_name(named_target(command)):
            return True
        problem = f"this line names another target, to which `use {self.family}` does not apply"
        raise UsageError(problem, hint=f"add --family {self.family}, or --family {PLAIN_NAME}")

    def _run_quick(self, command: Command, sink: Sink) -> None:
        """Run a `nokv` command in this process, with the session as its host."""
        # 1. Lend the open database to the command. If it writes through its own handle, ours must not hold the lock.
        store = None
        writes = command.name in WRITES and "--dry-run" not in command.given
        if _uses_open_store(command):
            store = self._store(write=writes)
            self._check_data(command, writes=writes)
        elif writes:
            self.target.release()
        # `--output json` prints one line for each command, and `--json` prints the document of `nokv`.
        one_line = "--json" not in command.given and command.option("--output", self.settings["output"]) == "json"
        host = Results(
            sink,
            None if names_target(command) else self.target,
            store,
            self.transaction,
            one_line=one_line,
            interactive=self.interactive,
        )

        # 2. Run it. A script's command for one key of the plain family skips click.
        in_script = not (self.interactive or sink.terminal)
        is_direct = in_script and self.family is None and _is_point(command) and self.settings["output"] != "jsonl"
        if is_direct:
            key, *value = [token.value(forms=self.forms) for token, _ in command.parts]  # Only a put has a value.
            is_direct = not (writes and owner_of(key))  # The full command warns of a write to another tool's row.
        if is_direct and store is not None:
            data = store if self.transaction is None else self.transaction
            _point(command.name, data, host, key, *value)
        else:
            defaults = (
                {"limit": SCAN_LIMIT if sink.terminal and not sink.whole else 0}
                if command.name in ("scan", "keys")
                else None
            )
            words = self._words(command)
            with command.definition.make_context(
                command.name, words, obj={"host": host}, default_map=defaults
            ) as context:
                _check_code(command, command.definition.invoke(context))

        # 3. Count a write for `commit`, and acknowledge it unless the command has printed a result.
        if writes:
            self.writes += max(command.arguments, 1) if command.name == "del" else 1
            reported = sink.terminal or "--json" in command.given or command.option("--output", "table") != "table"
            if command.name == "put" or (command.name == "del" and not reported):
                sink.write("ok\n")

    def _check_data(self, command: Command, *, writes: bool) -> None:
        """Refuse to use the keys of a directory that belongs to a cluster, and warn of words that may be misread."""
        name, mode = self.target.name, self.target.mode
        if self._is_on_directory and mode != "standalone":
            from nokv.cli.commands.directory.migrate import cluster_beside

            hint = f"\\connect {cluster_beside(name) if os.path.isdir(cluster_beside(name)) else 'nokv://COORDINATOR'}"
            if writes:
                raise NotSupported(f"{name} is in mode {mode}: its writes go through the cluster", hint=hint)
            if mode == "cluster":
                raise NotSupported(f"{name} is part of a cluster, whose writes cannot be read here", hint=hint)
        if not writes or self.forms is Forms.NONE:
            return
        for token, parameter in command.parts:
            has_form = takes_bytes(parameter) and token.kind == "bare" and token.text.startswith(("@", "hex:", "b64:"))
            if has_form and token.value(forms=self.forms) == token.value(forms=Forms.NONE):
                why = "names no file" if token.text[0] == "@" else "is not well-formed"
                note(f"warning  {token.text[:80]!r} {why}, so it is taken as text")

    def _run_in_child(self, command: Command, sink: Sink) -> None:
        """Run a `nokv` command in a child process. After `migrate guide`, follow the data into its new cluster."""
        from nokv_shell.child import run_child

        if self.transaction is not None:  # watch, whose inner command was admitted
            raise PreconditionFailed(f"{command.name} cannot be part of the transaction", hint="commit or rollback")
        words = _on_thread(sink, lambda: [*command.path, *self._words(command)])
        if "-" in words and command.name == "import" and not self.reads_input:
            raise UsageError("standard input holds the script", hint="name a file, or give the command with -c")
        self.target.release()  # The child may need the directory's lock.
        _check_code(command, run_child(words, sink, reads_input=self.reads_input, interactive=self.interactive))
        if command.name == "migrate guide" and "--dry-run" not in command.given and not names_target(command):
            from nokv.cli.commands.directory.migrate import cluster_beside

            writable, family = self.writable, self.family  # it is the same data
            note(self.connect(command.option("--dir", cluster_beside(self.target.name))))
            self.writable, self.family = writable, family

    # -- the session's own commands ------------------------------------------------------------------------------------
    def _run_own(self, command: Command) -> None:
        with command.definition.make_context(command.name, command.words()) as context:
            _print(self._own_commands[command.name](**context.params))

    def _use(self, family: str | None) -> str:
        self.family = Selection(self.target.data(), family).family
        return f"using the family {self.family or PLAIN_NAME}"

    def _begin(self) -> str:
        self.transaction = self.target.begin()
        self.writes = 0
        return "transaction begun"

    def _commit(self) -> str:
        if self._spoiled:
            self._rollback()
            raise PreconditionFailed("a line of the transaction has failed: nothing was written")
        self._take_transaction().commit()
        return f"committed {counted(self.writes, 'write')}"

    def _rollback(self) -> str:
        spoiled, self._spoiled = self._spoiled, False
        # A failed `begin` has spoiled the session without opening a transaction, and `rollback` ends that state too.
        if self.transaction is not None or not spoiled:
            self._take_transaction().rollback()
        return "rolled back: nothing was written"

    def _take_transaction(self) -> Transaction:
        transaction, self.transaction = self.transaction, None
        if transaction is None:
            raise UsageError("no transaction is open", hint="begin")
        return transaction

    def allow_writes(self, writable: bool) -> None:
        self.target.set_writable(writable)
        self.writable = writable

    def _writemode(self, switch: str | None) -> str:
        if switch is not None:
            self.allow_writes(switch == "on")
        return f"writemode {'on' if self.writable else 'off'}"

    def _set(self, setting: str | None, choice: str | None) -> str:
        if setting is None:
            return "\n".join(f"{name} {value}" for name, value in self.settings.items())
        if choice is not None:
            if choice not in SETTINGS[setting]:
                raise UsageError(f"{setting} is one of: {', '.join(SETTINGS[setting])}")
            self.settings[setting] = choice
            if setting == "theme":
                os.environ["NOKV_THEME"] = choice  # commands read this variable, including those in child processes
        return f"{setting} {self.settings[setting]}"

    def connect(self, name: str) -> str:
        """Switch to another target. The session becomes read-only again, and returns to the plain family."""
        target = open_target(name)
        previous, self.target = self.target, target
        self.writable = False
        self.family = None
        previous.close()
        return f"connected to {target.label}"


def _on_thread[T](sink: Sink, work: Callable[[], T]) -> T:
    """Call `work` on a thread that Ctrl-C can abandon, and send its output to `sink`."""
    return run_interruptibly(lambda: routed(sink, work))


def _uses_open_store(command: Command) -> bool:
    """Return True if a command works on the session's open database. Another target or timeout needs a new handle."""
    return command.name in DATA and not names_target(command) and "--timeout" not in command.given


def _may_ask(command: Command) -> bool:
    """Return True for a put, and for a deletion of a range, which may ask a question at the prompt."""
    has_range = bool(command.given.keys() & {"--prefix", "--start", "--end"})
    return command.name == "put" or (command.name == "del" and has_range)


def _names_keys(command: Command) -> bool:
    """Return True if a command works on the keys that it names, in the open database, and reads no range."""
    return command.name in KEY_COMMANDS and command.given.keys() <= KEY_OPTIONS


def _is_point(command: Command) -> bool:
    """Return True for a get, put or del of exactly one key, without options. No word is typed or a pattern."""
    if POINT_ARGUMENTS.get(command.name) != command.arguments or command.given:
        return False
    key, _parameter = command.parts[0]
    return "*" not in key.text and all(token.kind != "typed" for token, _ in command.parts)


def _point(name: str, data: Data, host: Results, key: bytes, value: bytes = b"") -> None:
    """Run a get, put or del directly. Scripts have thousands of them, and click's parsing would dominate their time."""
    if name == "put":
        data.put(key, value)
    elif name == "del":
        data.delete(key)
    elif (found := data.get(key)) is None:
        raise NotFound(f"no key {format_literal(key, limit=80)}")
    else:
        host.show("value", {"key": key, "value": found}, "table")


def _print(text: str) -> None:
    sys.stdout.write(fitted(text, sys.stdout) + "\n")


def _check_code(command: Command, code: Any) -> None:
    """Raise an error if a command has returned a non-zero exit code."""
    if isinstance(code, int) and code:
        error = NoKVError(f"{command.name} ended with exit code {code}: see above")
        error.exit_code = code  # type: ignore[misc]
        raise error

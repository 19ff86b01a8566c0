"""The interactive prompt, on prompt-toolkit: history, completion while typing, highlighting, a toolbar."""

import hashlib
import re
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

import click
from prompt_toolkit import PromptSession
from prompt_toolkit.auto_suggest import AutoSuggestFromHistory
from prompt_toolkit.filters import has_focus
from prompt_toolkit.formatted_text import StyleAndTextTuples
from prompt_toolkit.history import FileHistory, History, InMemoryHistory
from prompt_toolkit.key_binding import KeyBindings, KeyPressEvent
from prompt_toolkit.lexers import PygmentsLexer
from prompt_toolkit.styles import DynamicStyle, Style

import nokv
from nokv.api.literal import printable
from nokv.cli.connections import is_connection_name
from nokv.cli.layout import columns, cut, width_of
from nokv.cli.output import counted, note
from nokv.cli.theme import THEMES, paint
from nokv.cli.words import commands_of, is_complete, tokenize
from nokv.errors import NoKVError, UsageError
from nokv_shell.completer import ShellCompleter
from nokv_shell.grammar import read
from nokv_shell.lexer import NoKVLexer
from nokv_shell.lookup import Lookup
from nokv_shell.script import report
from nokv_shell.session import Session

LABEL_COLUMNS_MIN = 14
"""The toolbar keeps this much of the target's name, and shortens the hint instead."""


def history_path(target: str) -> Path:
    """Create and return the target's history file. It is in the user's state directory, and private to the user."""
    import platformdirs

    directory = Path(platformdirs.user_state_dir("nokv"))
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    path = directory / f"shell-{hashlib.sha256(target.encode()).hexdigest()[:12]}.history"
    path.touch(mode=0o600, exist_ok=True)
    return path


class _History(FileHistory):
    def store_string(self, string: str) -> None:
        """Save a line, unless it starts with a space or contains an address with a password."""
        if not string.startswith(" ") and not re.search(r"://\S*@", string):
            with suppress(OSError, UnicodeEncodeError):  # The line must run even if it cannot be saved.
                super().store_string(string)


def open_history(target: str) -> History:
    """Open the target's history. If the file cannot be created, keep it in memory, so that the shell still works."""
    try:
        return _History(str(history_path(target)))
    except OSError as error:
        print(f"no history is kept: {error.filename}: {error.strerror}")
        return InMemoryHistory()


@cache
def _style(theme: str) -> Style:
    colours = {role: _rgb(number) for role, number in THEMES[theme].items()}
    panel = {"dark": "bg:#303030 #d0d0d0", "light": "bg:#e4e4e4 #262626", "mono": "bg:default fg:default"}[theme]

    # The role in the theme that colours each of prompt-toolkit's style classes.
    roles = {
        "reads": "good",
        "writes": "bad",
        "auto-suggestion": "faint",
        "pygments.keyword": "accent",
        "pygments.literal.string": "text",
        "pygments.name.attribute": "option",
        "pygments.comment": "faint",
        "pygments.error": "bad",
    }

    rules = {name: colours.get(role, "fg:default") for name, role in roles.items()}
    rules["auto-suggestion"] += " italic"
    rules |= dict.fromkeys(("completion-menu", "completion-menu.meta.completion", "scrollbar.background"), panel)
    chosen = ("completion-menu.completion.current", "completion-menu.meta.completion.current", "scrollbar.button")
    rules |= dict.fromkeys(chosen, f"{panel} reverse")
    return Style.from_dict({**rules, "bottom-toolbar": f"{panel} {'noreverse' if colours else 'reverse'}"})


def _rgb(number: int) -> str:
    """Return the RGB value of a colour in the terminal's 6 x 6 x 6 colour cube."""
    levels = ("00", "5f", "87", "af", "d7", "ff")
    index = number - 16  # The cube follows the 16 basic colours.
    red, green, blue = index // 36 % 6, index // 6 % 6, index % 6
    return f"#{levels[red]}{levels[green]}{levels[blue]}"


def _toolbar(session: Session, typed: str) -> str:
    """Return the toolbar: the target, the write mode, and the usage of the command that is being typed."""
    state = "WRITE" if session.writable else "read-only"
    if session.transaction is not None:
        state = f"TRANSACTION, {counted(session.writes, 'write')}"
    hint = "help, Tab, Ctrl-D" if not session.just_failed else "\\why explains the error"
    with suppress(UsageError, ImportError):  # the command's name is incomplete
        finished_words, _, _ = typed[:200].rpartition(" ")
        command = read(tokenize(finished_words))
        if command.path:
            hint = " ".join([command.name, *command.definition.collect_usage_pieces(click.Context(command.definition))])
    suffix = f" | {state} | {hint}"
    label = cut(session.target.label, max(columns() - width_of(suffix) - 2, LABEL_COLUMNS_MIN))
    return cut(f" {label}{suffix}", columns() - 1)


def make_prompt(session: Session, **overrides: Any) -> PromptSession[str]:
    """Create the prompt of a session. Tests pass input, output and history in `overrides`."""

    def offer() -> None:
        """Open the menu of completions, unless it is open or nothing has been typed."""
        buffer = prompt.default_buffer
        if prompt.app.is_running and buffer.text and buffer.complete_state is None:
            buffer.start_completion()

    def arrived() -> None:
        """Show the completions again. `Lookup` calls this from its thread when it has fetched more."""
        if (loop := prompt.app.loop) is not None:
            with suppress(RuntimeError):  # the prompt has ended, and its loop with it
                loop.call_soon_threadsafe(offer)

    def message() -> StyleAndTextTuples:
        """Return the text of the prompt. It ends in > when reading, # when writing, and *# in a transaction."""
        family = "" if session.family is None else f":{cut(printable(session.family), 30)}"
        sign = "#" if session.writable else ">"
        if session.transaction is not None:
            sign = "*#"
        label = session.target.label
        connection = cut(printable(label), 30) if is_connection_name(label) else ""
        text = f"nokv{connection}{family}{sign} "
        return [("class:writes" if session.writable else "class:reads", text)]

    bindings = KeyBindings()

    @bindings.add("enter", filter=has_focus("DEFAULT_BUFFER"))
    def _(event: KeyPressEvent) -> None:
        buffer = event.current_buffer
        if is_complete(commands_of(buffer.text)[-1]):
            buffer.validate_and_handle()
        else:
            buffer.insert_text("\n")  # the value continues on the next line

    settings: dict[str, Any] = {
        "completer": ShellCompleter(session, Lookup(arrived)),
        "complete_while_typing": True,
        "reserve_space_for_menu": 6,
        "auto_suggest": AutoSuggestFromHistory(),
        "lexer": PygmentsLexer(NoKVLexer),
        "style": DynamicStyle(lambda: _style(session.settings["theme"])),
        "include_default_pygments_style": False,
        "bottom_toolbar": lambda: _toolbar(session, prompt.default_buffer.text),
        "key_bindings": bindings,
        "enable_open_in_editor": True,
        "enable_suspend": True,
        "multiline": True,
        "prompt_continuation": lambda _width, _line, wraps: "" if wraps else "  ... ",
    }
    if "history" not in overrides:
        settings["history"] = open_history(session.target.name)
    prompt: PromptSession[str] = PromptSession(message, **{**settings, **overrides})
    return prompt


def interact(session: Session) -> int:
    """Prompt until the user leaves. Errors are printed and the prompt comes back. Returns the exit code."""
    session.interactive = True
    target, prompt = session.target, make_prompt(session)
    label = printable(target.label)
    click.echo(f"{paint('nokv-shell', 'accent')} {nokv.__version__}  {label}  {session.target.mode}")
    click.echo(paint("help lists the commands" + ("" if session.writable else "; writes need \\writemode on"), "faint"))
    warned = False  # The previous line was an attempt to leave with uncommitted writes.
    while True:
        if session.target is not target:  # each has its own history
            target, prompt = session.target, make_prompt(session)
        try:
            _rest(session)
            goes_on = _run_typed(session, prompt.prompt())
        except KeyboardInterrupt:
            continue  # Ctrl-C drops the line
        except EOFError:
            goes_on = False
        if not goes_on:
            if warned or session.transaction is None or not session.writes:
                return 0
            note("warning  a transaction is open: commit it, or exit again to discard it")
        warned = not goes_on


def _rest(session: Session) -> None:
    """Give up the directory's lock. If closing it fails, as on a full disk, say so and keep the prompt."""
    try:
        session.rest()
    except NoKVError as error:
        report(error)


def _run_typed(session: Session, typed: str) -> bool:
    """Run the typed text, which holds several commands if it was pasted. Stop at the first error, as a script does.

    Return False if the session should end.
    """
    lines = [line for line in commands_of(typed) if line.strip()]
    for done, line in enumerate(lines, 1):
        try:
            if not session.run(line):
                return False
            continue
        except NoKVError as error:
            report(error, cause=session.failure.cause if session.failure else "")
        except KeyboardInterrupt as stop:
            note(f"cancelled: {stop}" if str(stop) else "cancelled")

        # The line has failed or was cancelled.
        if done < len(lines):
            note(f"{counted(len(lines) - done, 'more line')} did not run")
        break
    return True

"""`nokv help`, `nokv completion` and `nokv man`. All three are generated from the commands themselves."""

import inspect
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import click
from click.shell_completion import get_completion_class

import nokv
from nokv.cli.main import cli
from nokv.cli.output import counted
from nokv.cli.tree import context_of, every_command, summaries
from nokv.errors import NotFound

EXIT_CODES = {
    "0": "Success.",
    "1": "Failure.",
    "2": "Usage error, or a required package is missing.",
    "3": "Not found.",
    "4": "Refused because of the directory's mode, a lock or a precondition.",
    "5": "Unavailable, or timed out.",
    "6": "Damaged data.",
    "7": "A certificate is missing or refused.",
    "130": "Interrupted.",
}


@click.command("help")
@click.argument("words", metavar="[COMMAND]...", nargs=-1)
def help_(words: tuple[str, ...]) -> None:
    """Show the options and examples of COMMAND. `help all` lists all commands."""
    context = context_of(())
    if words == ("all",):
        click.echo(cli.whole_help(context))
        return
    for word in words:
        if not isinstance(context.command, click.Group):
            raise click.UsageError(f"`{context.command_path}` has no subcommands.", context)
        name, command, _ = context.command.resolve_command(context, [word])
        assert command is not None
        context = click.Context(command, context, name, **command.context_settings)
    click.echo(context.get_help())


@click.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion(shell: str) -> None:
    """Print a script that completes commands, options, paths and named connections in your shell.

    \b
    In ~/.bashrc, or with zsh in ~/.zshrc after compinit:
      eval "$(nokv completion bash)"
    In ~/.config/fish/config.fish:
      nokv completion fish | source
    """
    kind = get_completion_class(shell)
    assert kind is not None
    click.echo(kind(cli, {}, "nokv", "_NOKV_COMPLETE").source())
    if shell == "bash":
        click.echo("# Otherwise bash takes @NAME for a host, and splits it. The package bash-completion does the same.")
        click.echo("shopt -u hostcomplete")


@click.command()
@click.argument("words", metavar="[COMMAND]...", nargs=-1)
@click.option(
    "--install",
    "folder",
    type=click.Path(file_okay=False),
    help="Write all pages to the subdirectory man1 of this directory.",
)
def man(words: tuple[str, ...], folder: str | None) -> int:
    """Show the man page of a command, or install all pages. If the output is not a terminal, print the roff source."""
    pages = _pages()
    if folder is not None:
        section = Path(folder, "man1")
        section.mkdir(parents=True, exist_ok=True)
        for name, (context, summary) in pages.items():
            (section / f"{name}.1").write_text(man_page(context, summary), "ascii")
        click.echo(f"wrote {counted(len(pages), 'page')} to {section}")
        return 0

    name = "-".join(("nokv", *words))
    if name not in pages:
        raise NotFound(f"no command `{' '.join(words)}`", hint="nokv --help")
    context, summary = pages[name]
    if not sys.stdout.isatty():
        click.echo(man_page(context, summary), nl=False)
    elif shutil.which("man") is None:
        click.echo(context.get_help())
    else:
        with tempfile.TemporaryDirectory(prefix="nokv-man-") as scratch:
            Path(scratch, f"{name}.1").write_text(man_page(context, summary), "ascii")
            return subprocess.call(["man", f"{scratch}/{name}.1"])
    return 0


def _pages() -> dict[str, tuple[click.Context, str]]:
    """Return the command and the one-line summary of each man page, by the name of the page."""
    from nokv.cli.config_query import config_query

    found = [(context_of(()), "A key-value store that grows from a library into a cluster.")]
    found += [(context_of(path), summary) for path, summary in every_command()]
    pages = {context.command_path.replace(" ", "-"): (context, summary) for context, summary in found}
    # The name nokv-config is taken by the page of `nokv config`.
    return {
        **pages,
        "nokv-config-query": (click.Context(config_query, info_name="nokv-config"), "Parts of a topology file."),
    }


def man_page(context: click.Context, summary: str) -> str:
    """Return the roff source of a command's man page."""
    command, name = context.command, context.command_path.replace(" ", "-")
    text = "\n\n".join(inspect.cleandoc(part or "") for part in (command.help, command.epilog))
    # Split at each heading "Example:" or "Examples:". \x08 is the \b that keeps click from rewrapping a paragraph.
    description, *examples = re.split(r"\x08?\n*^Examples?:", text, flags=re.M)
    options = [p.get_help_record(context) for p in command.get_params(context) if isinstance(p, click.Option)]
    sections = {
        "NAME": [f"{_roff(name)} \\- {_roff(summary.rstrip('.'))}"],
        "SYNOPSIS": [f".B {_roff(context.command_path)}", _roff(" ".join(command.collect_usage_pieces(context)))],
        "DESCRIPTION": _paragraphs(description),
        "OPTIONS": _terms(dict(filter(None, options))),
        "COMMANDS": _terms(summaries(command)),
        "EXAMPLES": _paragraphs("\n\n".join("\b" + inspect.cleandoc(text) for text in examples)),
        "EXIT STATUS": _terms(EXIT_CODES) if context.parent is None else [],
        "SEE ALSO": [".BR nokv\\-shell (1)" if name == "nokv" else ".BR nokv (1)"],
    }

    # .TH is the title and .SH a section. .nh turns hyphenation off, and `.ad l` aligns the text to the left.
    lines = [f'.TH "{_roff(name.upper())}" 1 "" "NoKV {nokv.__version__}" "NoKV"', ".nh", ".ad l"]
    for title, body in sections.items():
        lines += [f".SH {title}", *body] if body else []
    return "\n".join(lines) + "\n"


def _paragraphs(text: str) -> list[str]:
    """Convert help text to roff. A paragraph that click would not rewrap keeps its line breaks here too."""
    lines = []
    for part in filter(str.strip, text.split("\n\n")):
        body = _roff(part.strip("\b\n"))
        # .PP begins a paragraph. Lines between .nf and .fi are not refilled.
        lines += [".PP", ".nf", body, ".fi"] if "\b" in part else [".PP", body]
    return lines[1:]  # The section's heading begins the first paragraph.


def _terms(terms: dict[str, str]) -> list[str]:
    """Return the roff lines of a definition list, with each term in bold."""
    return [line for term, text in terms.items() for line in (".TP", f"\\fB{_roff(term)}\\fR", _roff(text))]


def _roff(text: str) -> str:
    """Escape the characters that roff would interpret or replace, so that commands can be copied from the page."""
    special = {"\\": "\\e", "-": "\\-", "'": "\\(aq", "`": "\\(ga", "~": "\\(ti", "^": "\\(ha"}
    escaped = "".join(special.get(c) or (c if c.isascii() else f"\\[u{ord(c):04X}]") for c in text)
    # A line that begins with a dot would be a request. The invisible character \& before it prevents that.
    return re.sub(r"(?m)^\.", r"\\&.", escaped)

"""`nokv edit`: change one value in the user's editor."""

import os
import shlex
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import click

from nokv.cli.editable import from_editable, to_editable
from nokv.cli.host import Data
from nokv.cli.notation import any_shape_option, key_text, notation_options, typed_choice, value_types
from nokv.cli.selection import select
from nokv.cli.shapes import JSON_SHAPES, value_shape
from nokv.cli.streams import output_descriptor
from nokv.cli.target import Target, target_options, timeout_option
from nokv.errors import NoKVError, PreconditionFailed


@click.command()
@click.argument("key")
@target_options
@any_shape_option
@notation_options
@timeout_option
def edit(key: str, target: Target, any_shape: bool, timeout_s: float) -> None:
    """Open the value of KEY in $EDITOR, and store the result with the same shape and expiry.

    JSON is indented for the editor. If the value has changed in the meantime, or if the result has another shape,
    nothing is written and the edited file is kept. With --any-shape or --no-typed, the file holds the exact bytes.
    """
    # 1. Read the value. A directory is opened for writing, so that a lock is reported now, and closed for the editing.
    with select(target, write=True, timeout_s=timeout_s) as selection:
        wanted = selection.written_key(key)
        old = selection.data.get(wanted)
        if old is None:
            raise selection.missing(wanted)
    types = value_types()

    # 2. Let the user edit it. `typed_choice` is False only after --no-typed.
    is_raw = any_shape or typed_choice() is False
    is_converted = types is not None and not is_raw and types.schema.value.form not in ("json", "bytes")
    if types is not None and is_converted:
        shown = types.value_for_program(old) + b"\n"
    else:
        shown = old if is_raw else to_editable(old)
    with _draft(shown, ".json" if value_shape(old) in JSON_SHAPES.values() else ".txt") as path:
        _run_editor(path)
        edited = path.read_bytes()
        if edited == shown:
            click.echo("unchanged")
            return
        if types is not None and is_converted:
            new = types.value(edited.removesuffix(b"\n"))
        else:
            new = edited if is_raw else from_editable(edited, old)
        if types is not None:
            types.check(wanted, new)

        # 3. Store the result, unless another writer has changed the key. Any error keeps the edited file.
        def replace(data: Data) -> None:
            if data.get(wanted) != old:
                problem = f"{key_text(wanted, limit=80)} has changed in the meantime: nothing was written"
                raise PreconditionFailed(problem, hint="edit it again")
            data.put(wanted, new, ttl_ms=data.ttl(wanted))

        with select(target, write=True, timeout_s=timeout_s) as selection:
            selection.run(replace)
    click.echo("ok")


@contextmanager
def _draft(content: bytes, suffix: str) -> Iterator[Path]:
    """Yield a file that only the user can read. It is removed, unless the block fails after the file was changed."""
    with tempfile.NamedTemporaryFile(prefix="nokv-edit-", suffix=suffix, delete=False) as file:
        file.write(content)
    path = Path(file.name)
    try:
        yield path
    except BaseException as error:
        if path.exists() and path.read_bytes() != content:
            error.add_note(f"the edited value is kept in {path}")
        else:
            path.unlink(missing_ok=True)
        raise
    path.unlink()


def _run_editor(path: Path) -> None:
    """Run the user's editor on the file and wait for it. A shell starts it, because EDITOR may have arguments."""
    command = os.environ.get("EDITOR") or os.environ.get("VISUAL") or "vi"
    with subprocess.Popen(
        ["/bin/sh", "-c", f"{command} {shlex.quote(str(path))}"], stdout=output_descriptor()
    ) as editor:
        try:
            editor.wait()
        except KeyboardInterrupt:
            with suppress(KeyboardInterrupt):  # The editor has got the signal too, and may still use the terminal.
                editor.wait()
    if editor.returncode != 0:
        raise NoKVError(f"`{command}` has failed: nothing was written", hint="EDITOR names the editor")

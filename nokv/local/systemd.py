"""Finds the installed systemd unit of a machine's folder, and writes words as a unit file needs them."""

import os
import re
from contextlib import suppress
from pathlib import Path

from nokv.errors import PreconditionFailed

UNITS_FOLDER = Path("/etc/systemd/system")


def unit_path(number: int) -> Path:
    """Return the place at which the unit of a machine is installed."""
    return UNITS_FOLDER / f"nokv-node-{number}.service"


def installed_unit(directory: str | Path) -> Path | None:
    """Return the installed unit, of any release, that names this path as a machine's folder."""
    # This matches " --db DIRECTORY" at the end of a line or before the next option, so not a longer path.
    names = "|".join(re.escape(argument(name)) for name in (os.path.abspath(directory), os.path.realpath(directory)))
    ending = re.compile(rf" --db ({names})( |$)", re.MULTILINE)
    for path in UNITS_FOLDER.glob("nokv-node-*.service"):
        with suppress(OSError):  # Only root may be able to read it.
            if ending.search(path.read_text(errors="replace")):
                return path
    return None


def check_no_unit(directory: Path) -> None:
    """Raise PreconditionFailed if an enabled unit runs the folder. The caller knows that no supervisor runs now."""
    unit = installed_unit(directory)
    if unit is not None and any(UNITS_FOLDER.glob(f"*.wants/{unit.name}")):
        raise PreconditionFailed(
            f"the servers of {directory} start only in the unit {unit.stem}, which does not run them now",
            hint=f"as root: systemctl restart {unit.stem}",
        )


def is_main_process() -> bool:
    """Return True if systemd itself has started this process. Its children inherit the variable, too."""
    return "INVOCATION_ID" in os.environ and os.getppid() == 1


def argument(word: str) -> str:
    """Return a word of a command line as systemd.service(5) reads it."""
    data = os.fsencode(word).replace(b"%", b"%%").replace(b"$", b"$$")
    # Quotes, backslashes and all bytes but printable ASCII are written in hexadecimal.
    text = re.sub(rb'[^ -~]|["\\]', lambda match: b"\\x%02x" % ord(match.group()), data).decode()
    return text if re.fullmatch(r"[\w./-]+", text) else f'"{text}"'  # Only a simple word needs no quotes.


def listed_path(path: Path) -> str:
    """Format a path for one of systemd's lists of paths, which allow quotes but no escapes.

    If the path would need an escape, its nearest ancestor that needs none takes its place.
    """
    text = next(str(one) for one in (path, *path.parents) if str(one).isprintable() and not set(str(one)) & set('"\\'))
    text = text.replace("%", "%%")
    return text if re.fullmatch(r"[\w./-]+", text) else f'"{text}"'

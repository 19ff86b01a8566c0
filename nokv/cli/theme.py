"""Terminal colours. NOKV_THEME selects dark, light or mono. NO_COLOR and TERM=dumb select mono."""

import os
import re

THEMES: dict[str, dict[str, int]] = {
    "dark": {"good": 77, "warning": 214, "bad": 203, "accent": 75, "text": 179, "option": 176, "faint": 109},
    "light": {"good": 22, "warning": 94, "bad": 124, "accent": 25, "text": 58, "option": 90, "faint": 59},
    "mono": {},
}
"""Maps each role to one of the terminal's 256 colours, always from the 6 x 6 x 6 colour cube."""

_STATES = {
    **dict.fromkeys(("healthy", "running", "up", "ok", "whole"), "good"),
    **dict.fromkeys(("warning", "drains", "stopped"), "warning"),
    **dict.fromkeys(("PROBLEM", "dead", "silent", "unreachable", "damaged", "blocker", "FAILED"), "bad"),
}


def current_theme() -> str:
    chosen = os.environ.get("NOKV_THEME", "")
    if chosen in THEMES:
        return chosen
    if os.environ.get("NO_COLOR") or os.environ.get("TERM") == "dumb":
        return "mono"
    # Some terminals set COLORFGBG to FOREGROUND;BACKGROUND. The colours 7 and 15 are light grey and white.
    return "light" if os.environ.get("COLORFGBG", "").rpartition(";")[2] in ("7", "15") else "dark"


def paint(text: str, role: str) -> str:
    colour = THEMES[current_theme()].get(role)
    return text if colour is None or not text else f"\x1b[38;5;{colour}m{text}\x1b[0m"


def paint_states(text: str) -> str:
    """Colour each word that names a state, if it is the whole content of a table cell."""
    # A cell begins with the line, after two spaces, or after a coloured label. It ends with two spaces or the line.
    cell = rf"(?m)(?:^|(?<=  )|(?<=\[0m ))({'|'.join(_STATES)})(?=  |$)"
    return re.sub(cell, lambda state: paint(state[0], _STATES[state[0]]), text)

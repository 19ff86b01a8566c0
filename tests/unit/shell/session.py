"""A session of the shell that a test drives."""

from prompt_toolkit.completion import CompleteEvent
from prompt_toolkit.document import Document

import nokv
from nokv_shell.completer import ShellCompleter
from nokv_shell.opening import open_target
from nokv_shell.session import Session


class Shell:
    def __init__(self) -> None:
        self.printed: list[str] = []
        self.session = Session(open_target("data"), self.printed.append)

    def __call__(self, line: str) -> str:
        self.printed.clear()
        self.session.run(line)
        return "".join(self.printed)


def stored() -> dict[bytes, bytes]:
    with nokv.open("data", read_only=True) as db:
        return dict(db.scan())


PIECES = [*"[]{}\"'|>@-, 1:#\\", "hex:", "b64:", "text:", "typed:", "(1)", "0x", "ab", "AP8=", '{"a": 1}']


def offered(shell: Shell, text: str) -> list[str]:
    completer = ShellCompleter(shell.session, lambda _question, ask: ask())
    return [c.text for c in completer.get_completions(Document(text), CompleteEvent())]

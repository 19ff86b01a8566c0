"""A Pygments lexer for the shell's language. It splits words exactly as the shell does."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, ClassVar

from pygments.lexer import Lexer
from pygments.token import Comment, Error, Keyword, Name, String, Text

from nokv.cli.words import Token, commands_of, comment_start, tokenize
from nokv_shell.commands import ALIASES, all_commands

__all__ = ["NoKVLexer"]

_KINDS = {"option": Name.Attribute, "bare": Text, "onward": Comment}


class NoKVLexer(Lexer):
    name = "NoKV shell"
    aliases: ClassVar[list[str]] = ["nokv"]
    filenames: ClassVar[list[str]] = ["*.nokv"]

    def get_tokens_unprocessed(self, text: str) -> Iterator[tuple[int, Any, str]]:
        names, begin, done = {*all_commands(), *ALIASES, "nokv"}, 0, 0
        for line in commands_of(text):
            comment = 0 if line.lstrip().startswith("#") else comment_start(line)
            tokens = tokenize(line[:comment]) + ([] if comment is None else [Token("onward", line[comment:], comment)])
            for token in tokens:
                kind = _KINDS.get(token.kind, String)
                if token is tokens[0] and token.kind == "bare":
                    may_become = len(tokens) == 1 and any(name.startswith(token.text.lower()) for name in names)
                    kind = Keyword if token.text.lower() in names else Text if may_become else Error
                yield done, Text, text[done : begin + token.start]
                yield begin + token.start, kind, token.text
                done = begin + token.start + len(token.text)
            begin += len(line) + 1
        yield done, Text, text[done:]

"""A Pygments lexer for the shell's language. It splits words exactly as the shell does."""

from collections.abc import Iterator
from typing import Any, ClassVar

from pygments.lexer import Lexer
from pygments.token import Comment, Error, Keyword, Name, String, Text

from nokv.cli.words import Token, commands_of, comment_start, tokenize
from nokv_shell.commands import ALIASES, all_commands

_KINDS = {"option": Name.Attribute, "bare": Text, "onward": Comment}


class NoKVLexer(Lexer):
    name = "NoKV shell"
    aliases: ClassVar[list[str]] = ["nokv"]
    filenames: ClassVar[list[str]] = ["*.nokv"]

    def get_tokens_unprocessed(self, text: str) -> Iterator[tuple[int, Any, str]]:
        """Yield the offset, the kind and the text of each word, and of the space between the words."""
        names = {*all_commands(), *ALIASES, "nokv"}
        begin = done = 0  # the offsets of the current line, and of the end of what has been yielded
        for line in commands_of(text):
            comment = 0 if line.lstrip().startswith("#") else comment_start(line)
            tokens = tokenize(line[:comment])
            if comment is not None:  # It is coloured like a redirection.
                tokens.append(Token("onward", line[comment:], comment))
            for token in tokens:
                kind = _KINDS.get(token.kind, String)
                if token is tokens[0] and token.kind == "bare":
                    word = token.text.lower()
                    if word in names:
                        kind = Keyword
                    elif len(tokens) > 1 or not any(name.startswith(word) for name in names):
                        kind = Error  # The beginning of a name is no error while it is still being typed.
                yield done, Text, text[done : begin + token.start]
                yield begin + token.start, kind, token.text
                done = begin + token.start + len(token.text)
            begin += len(line) + 1
        yield done, Text, text[done:]

"""Reduces the output of a case to the facts that do not depend on an implementation's sentences.

The scripts of etcd-io/raft expect that library's log lines and error texts, and ours are different. What must agree
is every state, entry and message, each membership that a log line names, and where an error occurs.
"""

import re

_LOG_LINE = re.compile(r"(DEBUG|INFO|WARN|ERROR|FATAL) ")
_MEMBERSHIP = re.compile(r"voters=\([\d ]*\)(&&\([\d ]*\)| learners(_next)?=\([\d ]*\)| autoleave)*")
_NOT_ERRORS = ("voters=", "dropped: ", "no messages", "no append work", "no apply work", "log is empty")
"""The interpreter's own lines that begin in lower case. All other such lines are the texts of errors."""


def without_wording(output: str) -> list[str]:
    """Return the lines of `output`, with each log line reduced to its membership, and each error to one word."""
    facts = []
    for line in output.splitlines():
        text = line.lstrip()
        indent = line.removesuffix(text)
        if text == "ok":  # It stands for an empty output, which one with nothing but log lines becomes here.
            continue
        if _LOG_LINE.match(text):
            if membership := _MEMBERSHIP.search(text):
                facts.append(indent + membership[0])
        elif text[:1].islower() and not text.startswith(_NOT_ERRORS):
            facts.append(indent + "error")
        else:
            facts.append(line)
    return facts

"""Lets a program report what it sees, as lines of JSON in the file `report.jsonl` of its working directory.

The programs in this folder run on two releases, so they use only what the earlier one offers. Their arguments are a
seed and the number of the run. The name of a case must not depend on the release.
"""

import json
import random
import sys
from pathlib import Path

rng = random.Random(int(sys.argv[1]))
RUN = int(sys.argv[2])
_UNKNOWN = object()


def observe(case, function, *arguments, right=_UNKNOWN):
    """Report the result or the exception of a call. `right` is the correct result, if the program knows it."""
    try:
        result = function(*arguments)
    except Exception as error:
        _write(case, error=type(error).__name__, message=str(error))
    else:
        _write(case, result=repr(result), wrong=right is not _UNKNOWN and result != right)


def cost(case, amount, *, least):
    """Report a cost. Amounts below `least` are too small to compare, and count as that."""
    _write(case, cost=max(amount, least))


def disk_bytes(folder):
    total = 0
    for path in Path(folder).rglob("*"):
        try:
            total += path.stat().st_blocks * 512
        except FileNotFoundError:  # A helper process has just removed the file.
            continue
    return total


def disk_cost(case, amount):
    cost(f"disk use of {case}", amount, least=1 << 20)


def _write(case, **outcome):
    with open("report.jsonl", "a") as file:
        print(json.dumps([case, outcome]), file=file)

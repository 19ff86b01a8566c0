"""Answers `--version` and `--help` where the packages that a command needs are not installed."""

import os
import sys
from typing import NoReturn

from nokv._version import __version__

HELP = """Usage: {program} [--version] [--help]

The library `nokv` is installed, but this command needs its `{extra}` extra. In a clone of NoKV, run:

  pip install '.[{extra}]'

Extras: server (the `nokv` command, clusters and etcd), redis, shell, dashboard, s3, tls, all."""


def exit_without_extra(program: str, extra: str, package: str) -> NoReturn:
    """End the program, which needs `package` from `extra`. The exit code is 0 for --version and --help, otherwise 2."""
    # Name the extra of the command that was asked for, if it has its own.
    words, started_as = sys.argv[1:], os.path.basename(sys.argv[0])
    if started_as in ("nokv-etcd", "nokv-redis"):
        program, extra = started_as, started_as.removeprefix("nokv-")
    elif program == "nokv" and words[:1] in (["etcd"], ["redis"], ["shell"], ["dashboard"]):
        extra = words[0]

    hint = f"in a clone of NoKV, run: pip install '.[{extra}]'"
    if words == ["--version"]:
        print(f"nokv {__version__}")
        sys.stderr.write(f"{program} needs the {extra} extra for everything else; {hint}\n")
        raise SystemExit(0)
    if words == ["help"] or {"-h", "--help"} & set(words):
        print(HELP.format(program=program, extra=extra))
        raise SystemExit(0)
    sys.stderr.write(f"{program}: error: it needs the package {package}\n  next: {hint}\n")
    raise SystemExit(2)

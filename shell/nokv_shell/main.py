"""The entry point of `nokv-shell`. It checks that the shell's dependencies are installed before it imports them."""

import importlib.util
import os
import sys

from nokv.cli.streams import protect_standard_error, replace_closed_output
from nokv.env.descriptors import fill_standard_descriptors


def main() -> int:
    """Run the shell and return its exit code, which has the same meaning as that of `nokv`."""
    fill_standard_descriptors()
    protect_standard_error()
    replace_closed_output()
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")  # silence gRPC's log of failed handshakes; we report the cause
    missing = [name for name in ("click", "prompt_toolkit", "pygments") if importlib.util.find_spec(name) is None]
    if missing:
        from nokv.cli.missing import exit_without_extra

        exit_without_extra("nokv-shell", "shell", missing[0])
    from nokv_shell.program import program

    return int(program(standalone_mode=True) or 0)


if __name__ == "__main__":
    sys.exit(main())

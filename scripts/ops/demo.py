"""Run the end-to-end demo on real input, for `make demo`. See nokv/local/promote/demo.py, and `--help` for options."""

import sys

from nokv.cli.demo import main
from nokv.cli.main import run_command

if __name__ == "__main__":
    sys.exit(run_command(main, name="demo"))

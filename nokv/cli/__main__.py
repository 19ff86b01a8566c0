"""Run `nokv` as `python -m nokv.cli`. `nokv.local` starts servers this way, so that they also run from a checkout."""

from nokv.cli.main import main

main()

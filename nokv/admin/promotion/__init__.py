"""The steps that promote a standalone directory into a cluster, which are the subcommands of `nokv migrate`.

This package owns the order of the steps and the checkpoint file (docs/internals/formats/migration_checkpoint.md). The
mode file belongs to the engine, regions to raftstore, and processes to `nokv.local`. Read `plan.py`, then `init.py`,
then `expand.py`. `nokv.local.promote` starts the processes and joins the steps into one procedure.
"""

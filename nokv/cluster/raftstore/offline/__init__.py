"""The work on the directory of a stopped store: promotion, rollback and recovery. Read `bootstrap.py` first."""

"""Finishes the locks and outcome records that transactions leave on a store. Read `cleanup.py` first."""

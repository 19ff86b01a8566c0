"""The directory of a database as a whole: which files it holds, who has it open, its mode and its checkpoints.
Read `checks.py` first.
"""

"""Families that know their records: declarations, their indexes, and reading fields without making records.

Read `model.py` first, which has the declaration as it is stored. `classes.py` derives one from a program's classes,
`changes.py` decides what a new one may change, and `procedures.py` carries that out. `keepers.py` compiles a
declaration for the commit, where directories and clusters hold every write to it. `paths.py` turns the names of fields
into columns for the compiled reader. docs/internals/records.md explains the design.
"""

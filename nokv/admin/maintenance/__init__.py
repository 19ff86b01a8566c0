"""The operations that operators run against a live cluster. They return ordinary values, which the CLI prints.

`facts.py` collects the status of every process, `probes.py` takes a timestamp and reads, and `health.py` evaluates the
results. `views.py` and `truth.py` build the values that commands and the shell show. `repair.py`, `retire.py` and
`recovery.py` deal with stores that leave or are lost, and `liveness.py` tells them which stores run. The other modules
split, merge, move and check regions, change the meta-root's members and guide upgrades. Read `views.py` first.
"""

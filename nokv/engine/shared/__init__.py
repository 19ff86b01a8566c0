"""Several processes on one directory: `nokv.open(path, shared=True)`.

Owns: how processes find each other (folder.py, member.py), what each of them reads and writes (db.py, tail.py), and
the work that one of them does for all (holder.py, log.py, pace.py, requests.py). Does not own: the formats of log and
tables, which are those of any directory. Read db.py first.
"""

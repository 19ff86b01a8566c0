"""Several processes on one directory: `nokv.open(path, shared=True)`.

Each open handle is a member. Members find each other through folder.py and member.py, and read and write through db.py
and tail.py. One process, the holder, does the background work for all of them (holder.py, log.py, pace.py,
requests.py). It runs in a helper process (launch.py, helper.py), which starts when there is such work. Before that, the
first member recovers the log (resume.py). The log and the tables have the same formats as in any other directory. Read
db.py first.
"""

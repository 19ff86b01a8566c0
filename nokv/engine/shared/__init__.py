"""Several processes on one directory: `nokv.open(path, shared=True)`. Read db.py first, which explains the design.

Each open handle is a member. Members find each other through folder.py and member.py, and read and write through db.py,
tail.py, reader.py and writer.py.

The background work for all of them is a role, which one process at a time has: the maintainer (maintainer.py, log.py,
pace.py, requests.py). That is normally a helper process (launch.py, helper.py), which starts when there is such work.
Before that, the first member recovers the log (resume.py).
"""

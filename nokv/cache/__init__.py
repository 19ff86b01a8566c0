"""`nokv.Cache`: a cache for many processes, in a shared directory or a cluster.

Read cache.py first, and then entries.py. store.py and settings.py have the handling of errors and the settings, and
cluster.py adds what a cluster needs. directory.py, healing.py and layout.py replace a damaged directory, and
diskcache_files.py refuses one that diskcache has filled. placement.py, keyspace.py and earlier.py keep the cache's keys
apart from the program's. codec.py, objects.py and classes.py have the stored format, sweeper.py the size limit, the
folder memoize the decorator, and django.py the Django backend.
"""

from nokv.cache.cache import Cache

__all__ = ["Cache"]

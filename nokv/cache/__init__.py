"""`nokv.Cache`: a cache for many processes, in a shared directory or a cluster.

Read cache.py first. store.py has the settings and the handling of errors. directory.py, healing.py and layout.py
replace a damaged directory. codec.py and objects.py have the stored format, sweeper.py the size limit, memoize.py the
decorator, and django.py the Django backend.
"""

from nokv.cache.cache import Cache

__all__ = ["Cache"]

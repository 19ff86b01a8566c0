"""`nokv.Cache`: a cache for many processes, in a shared directory or a cluster.

Read cache.py first. codec.py has the stored format, sweeper.py the size limit, memoize.py the decorator, and django.py
the Django backend.
"""

from nokv.cache.cache import Cache

__all__ = ["Cache"]

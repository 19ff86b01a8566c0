"""The decorator `Cache.memoize`. docs/reference/cache.md states its rule.

Read memo.py first, which looks a call up, and computes its result if that is missing. leases.py lets one caller compute
while the others wait. keys.py makes the key of a call from the texts of fingerprint.py, for which functions.py takes a
callable apart and kinds.py a class. results.py checks the types of a result.
"""

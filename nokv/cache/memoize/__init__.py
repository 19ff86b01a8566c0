"""The decorator `Cache.memoize`.

It follows one rule. Two calls share a result only if they run the same code, with the same defaults, captured values
and `self`, on arguments of the same exact types and values. A hit has the types of the first result. A call that cannot
be told from others, or whose result would come back with other types, runs without the cache.

Read memo.py first, which looks a call up, and computes its result if that is missing. leases.py lets one caller compute
while the others wait. keys.py makes the key of a call from the texts of fingerprint.py, which uses bytecode.py to read
a function's code and identities.py for the objects that have no value. results.py checks the types of a result.
"""

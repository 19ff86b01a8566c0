"""Compiled leaves: one idea a module, `x.pyx` with `x.pxd` (for Cython) and `x.pyi` (for people) beside it.

`threads/` holds what threads need of the GIL and of the scheduler, `engine/` every loop of the store and the bytes of
its files, `cluster/` the bytes of commands, Raft messages and versions, `rpc/` those of HTTP/2. Each may use the ones
before it.

Owns: every loop that runs once a key, an entry or a byte. Does not own: policy, files, threads.
"""

"""The interfaces of other libraries on top of NoKV. Each module lists what it lacks, and raises NotSupported for it.

A directory that is created through such an interface is an ordinary NoKV directory, which the other library cannot
read. Read plyvel/database.py or diskcache/core.py first.

zarr.py and langgraph.py work the other way round: they let those libraries keep their data in any NoKV store.
"""

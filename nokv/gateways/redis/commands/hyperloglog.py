"""HyperLogLog counters, which are strings in the format of Redis. Pure."""

from collections.abc import Iterable

from nokv._ext.redis import strings
from nokv._ext.redis.heads import Entry
from nokv._ext.redis.hyperloglog import Sketch, pfadd_shortcut, pfcount_shortcut
from nokv.gateways.redis.core.call import OK, Call, Reply
from nokv.gateways.redis.core.table import Family
from nokv.gateways.redis.storage.layout import STRING

family = Family("hyperloglog")


@family.writes("PFADD key [element ...]", shortcut=pfadd_shortcut)
def pfadd(call: Call, key: bytes, *elements: bytes) -> Reply:
    old = call.find(key, STRING)
    sketch = _union(call, [old])
    changed = sketch.add(elements) or old is None  # Creating an empty counter is a change too.
    if changed:
        _store(call, key, old, sketch)
    return changed


@family.reads("PFCOUNT key [key ...]", shortcut=pfcount_shortcut)
def pfcount(call: Call, *keys: bytes) -> Reply:
    return _union(call, (call.find(key, STRING) for key in keys)).estimate()


@family.writes("PFMERGE destination [key ...]")
def pfmerge(call: Call, *keys: bytes) -> Reply:
    sketch = _union(call, (call.find(key, STRING) for key in keys))
    _store(call, keys[0], call.find(keys[0]), sketch)
    return OK


def _union(call: Call, entries: Iterable[Entry | None]) -> Sketch:
    sketch = Sketch()
    for entry in filter(None, entries):
        sketch.merge(strings.read(call, entry))
    return sketch


def _store(call: Call, key: bytes, old: Entry | None, sketch: Sketch) -> None:
    strings.store(call, key, old, sketch.encode(), old.expires_ms if old else 0, b"pfadd")

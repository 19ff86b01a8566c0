"""Stores generated records in typed views and in caches, and passes them to memoized functions."""

from classes import generate, use
from report import cost, disk_bytes, disk_cost, observe

import nokv
from nokv.compat import diskcache


def through_view(db, kind, record):
    view = db.typed(key=str, value=kind)
    view["key"] = record
    return use(view["key"]), db[b"key"]


def through_cache(cache, record):
    cache["key"] = record
    return use(cache["key"])


def as_key(cache, record):
    cache[record] = "found"
    return cache.pop(record)


def memoize(case, cache, records):
    calls = []

    @cache.memoize(name=case)
    def cached(record):
        calls.append(record)
        return use(record)

    results = [cached(record) for record in records * 2]
    calls.clear()
    results += [cached(record) for record in records]
    cost(f"misses of {case}", len(calls), least=1)
    return results


with (
    nokv.open("db") as db,
    nokv.Cache("json") as plain,
    nokv.Cache("pickle", serializer="pickle") as pickling,
    diskcache.Cache("diskcache") as compatible,
):
    for title, kind, records in generate(130):
        right = [use(record) for record in records]
        for number, record in enumerate(records):
            observe(f"typed {title}.{number}", through_view, db, kind, record)
        for name, cache in {"json": plain, "pickle": pickling, "diskcache": compatible}.items():
            case = f"memoized {title} in {name}"
            observe(case, memoize, case, cache, records, right=right * 3)
            observe(f"cached {title} in {name}", through_cache, cache, records[0], right=right[0])
            observe(f"key {title} in {name}", as_key, cache, records[0], right="found")
disk_cost("the records", disk_bytes("db"))

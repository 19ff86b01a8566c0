"""Jobs that open a directory, do a little work and close it, many times."""

from report import disk_bytes, disk_cost, observe, rng

import nokv


def keep_three_days(folder, day, shared):
    with nokv.open(folder, shared=shared) as db:
        db.put_many({b"%03d:%03d" % (day + 2, number): rng.randbytes(100_000) for number in range(40)})
        db.delete_range(None, b"%03d" % day)
        return len(db)


def count_runs(folder, _day, shared):
    with nokv.open(folder, shared=shared) as db:
        counters = db.typed(key=str, value=int)
        counters["runs"] = counters.get("runs", 0) + 1
        return dict(counters)


def refresh_pages(folder, day):
    with nokv.Cache(folder) as cache:
        cache.update((f"page {rng.randrange(50)}", rng.randbytes(2000)) for _ in range(10))
        return len(cache), cache.incr("days", day)


JOBS = {
    "documents": (keep_three_days, False),
    "shared documents": (keep_three_days, True),
    "a counter": (count_runs, False),
    "a shared counter": (count_runs, True),
    "a cache": (refresh_pages,),
}
for name, (job, *options) in JOBS.items():
    sizes = []
    for day in range(24):
        observe(f"{name} #{day}", job, name, day, *options)
        sizes.append(disk_bytes(name))
    disk_cost(name, max(sizes))

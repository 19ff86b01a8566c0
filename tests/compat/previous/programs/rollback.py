"""One of several runs of a service in the same folder. It changes each kind of data, and reports what is there."""

from datetime import datetime
from zoneinfo import ZoneInfo

import pydantic
from report import RUN, disk_bytes, disk_cost, observe, rng

import nokv
from nokv.compat import diskcache


class Visit(pydantic.BaseModel):
    at: datetime
    note: str = ""


def change(mapping):
    for _ in range(20):
        mapping[f"user {rng.randrange(30)}"] = f"run {RUN}"
        mapping.pop(f"user {rng.randrange(30)}", None)
    return sorted((key, mapping[key]) for key in mapping)


def directory(folder, shared):
    with nokv.open(folder, shared=shared) as db:
        db.put(b"large %d" % RUN, rng.randbytes(300_000), ttl_ms=3_600_000)
        db.flush()
        users = db.family("users", create=True).typed(key=str, value=str)
        return change(users), [(key, value[-8:]) for key, value in db.scan()]


def sessions(namespace):
    with nokv.Cache("sessions", namespace=namespace) as cache:
        cache.incr("runs")
        return change(cache)


def models():
    with nokv.Cache("models", size_limit=None) as cache:
        cache[RUN] = Visit(at=datetime(2026, 1, 5, RUN, tzinfo=ZoneInfo("Europe/Berlin")))
        return [cache[run].model_dump_json() for run in range(RUN + 1)]


def memoized():
    with nokv.Cache("results") as cache:
        first_run = cache.memoize(name="first run")(lambda *_args, **_kwargs: RUN)
        return [first_run(run, {"at": datetime.min}, unit="s") for run in range(RUN + 1)]


def queue():
    jobs = diskcache.Deque(directory="jobs")
    jobs.extend([RUN, -RUN])
    return jobs.popleft(), list(jobs)


rng.seed(rng.random() + RUN)
observe(f"directory #{RUN}", directory, "plain", False)
observe(f"shared directory #{RUN}", directory, "shared", True)
observe(f"cache #{RUN}", sessions, "web")
observe(f"second namespace #{RUN}", sessions, "api")
observe(f"models #{RUN}", models)
observe(f"memoized results #{RUN}", memoized)
observe(f"queue #{RUN}", queue)
observe(f"index #{RUN}", lambda: change(diskcache.Index("index")))
disk_cost(f"all data #{RUN}", disk_bytes("."))

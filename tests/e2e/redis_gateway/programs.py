"""Ordinary redis-py programs. They contain nothing specific to NoKV."""

from concurrent.futures import ThreadPoolExecutor

import redis

from tests.support.waiting import until


def sessions(r: redis.Redis) -> None:
    r.pipeline().hset("session:1", mapping={"user": "ada", "visits": 1}).expire("session:1", 1800).execute()
    r.hincrby("session:1", "visits")
    assert r.hgetall("session:1") == {"user": "ada", "visits": "2"} and 1700 < r.ttl("session:1") <= 1800
    r.set("session:2", "grace", px=30)
    until(lambda: r.get("session:2") is None)
    assert list(r.scan_iter("session:*")) == ["session:1"] and r.info()["db0"]["expires"] == 1


def rate_limiter(r: redis.Redis) -> None:
    sliding = r.register_script("""
        local now = redis.call('TIME')[1]
        redis.call('ZREMRANGEBYSCORE', KEYS[1], 0, now - 600)
        if redis.call('ZCARD', KEYS[1]) >= 5 then return 0 end
        return redis.call('ZADD', KEYS[1], now, ARGV[1])""")
    with ThreadPoolExecutor(4) as pool:
        counts = pool.map(lambda _: r.pipeline().incr("hits").expire("hits", 600, nx=True).execute()[0], range(12))
        assert sorted(counts) == list(range(1, 13))
        assert sum(pool.map(lambda number: sliding(["window"], [number]), range(12))) == 5


def leaderboard(r: redis.Redis) -> None:
    r.zadd("board", {f"player{number}": number for number in range(300)})
    assert r.zincrby("board", 1000.5, "player7") == 1007.5
    assert dict(r.zrevrange("board", 0, 1, withscores=True)) == {"player7": 1007.5, "player299": 299}
    assert r.zrevrank("board", "player150") == 150 and r.zcount("board", 100, "(200") == 100


def work_queue(r: redis.Redis) -> None:
    def work() -> None:
        while (job := r.blmove("jobs", "running", 60, "RIGHT", "LEFT")) != "stop":
            r.pipeline().xadd("done", {"job": job}).lrem("running", 1, job).execute()

    r.xgroup_create("done", "audit", mkstream=True)
    with ThreadPoolExecutor(3) as pool:
        workers = [pool.submit(work) for _ in range(3)]
        until(lambda: r.info("clients")["blocked_clients"] == 3)
        r.lpush("jobs", *range(9), *["stop"] * 3)
        for _ in range(9):
            assert r.xreadgroup("audit", "me", {"done": ">"}, count=1, block=60_000)
        assert [worker.result() for worker in workers] == [None] * 3
    done = dict(r.xrange("done"))
    assert sorted(int(fields["job"]) for fields in done.values()) == list(range(9))
    assert r.xack("done", "audit", *done) == 9 and r.lrange("running", 0, -1) == ["stop"] * 3


def lock(r: redis.Redis) -> None:
    def locked(_: int) -> None:
        with r.lock("lock", timeout=60, sleep=0.01) as held:
            r.set("count", int(r.get("count") or 0) + 1)
            assert held.extend(5) and held.reacquire() and held.owned()

    def watched(pipeline: redis.client.Pipeline) -> None:
        count = int(pipeline.get("count"))
        pipeline.multi()
        pipeline.set("count", count + 1)

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(locked, range(6)))
        list(pool.map(lambda _: r.transaction(watched, "count"), range(6)))
    assert r.get("count") == "12" and not r.exists("lock")


PROGRAMS = [sessions, rate_limiter, leaderboard, work_queue, lock]

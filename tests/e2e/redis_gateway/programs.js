// The same programs with ioredis: node programs.js PORT. They contain nothing specific to NoKV.
const assert = require("node:assert/strict");
const Redis = require("ioredis");

const connect = () => new Redis(Number(process.argv[2]), "127.0.0.1");
const times = (count, body) => Promise.all(Array.from({ length: count }, (_, number) => body(number)));

async function sessions(r) {
  await r.multi().hset("session:1", { user: "ada" }).expire("session:1", 1800).exec();
  assert.deepEqual(await r.hgetall("session:1"), { user: "ada" });
  await r.set("session:2", "grace", "PX", 30);
  while (await r.get("session:2"));
  assert.deepEqual((await r.scanStream({ match: "session:*" }).toArray()).flat(), ["session:1"]);
}

async function rateLimiter(r) {
  const replies = await times(12, () => r.multi().incr("hits").expire("hits", 600, "NX").exec());
  assert.equal(replies.filter(([[, count]]) => count <= 5).length, 5);
}

async function leaderboard(r) {
  await times(200, (number) => r.zadd("board", number, `player${number}`));
  await r.zincrby("board", 1000.5, "player7");
  assert.deepEqual(await r.zrevrange("board", 0, 1, "WITHSCORES"), ["player7", "1007.5", "player199", "199"]);
  assert.equal(await r.zrevrank("board", "player150"), 50);
}

async function workQueue(r) {
  const workers = times(3, async () => {
    const own = connect();
    const jobs = await times(2, () => own.brpop("jobs", 60));
    await own.quit();
    return jobs.map(([, job]) => job);
  });
  while (!(await r.info("clients")).includes("blocked_clients:3"));
  await r.lpush("jobs", ..."abcdef");
  assert.equal((await workers).flat().sort().join(""), "abcdef");
}

async function lock(r) {
  const lua = "return redis.call('get', KEYS[1]) == ARGV[1] and redis.call('del', KEYS[1])";
  r.defineCommand("unlock", { numberOfKeys: 1, lua });
  await times(5, async (token) => {
    while (!(await r.set("lock", token, "PX", 60000, "NX")));
    await r.set("count", Number(await r.get("count")) + 1);
    assert.equal(await r.unlock("lock", token), 1);
  });
  assert.equal(await r.get("count"), "5");
}

(async () => {
  const r = connect();
  for (const program of [sessions, rateLimiter, leaderboard, workQueue, lock]) {
    await program(r);
    console.log(program.name);
  }
  await r.quit();
})();

// Counts with ioredis through Sentinel, once for each line of its input.
const Redis = require("ioredis");

const sentinels = [{ host: "127.0.0.1", port: Number(process.argv[2]) }]; // It has to learn of the other gateway.
const redis = new Redis({ sentinels, name: "mymaster", failoverDetector: true, sentinelCommandTimeout: 2000 });
redis.on("error", (error) => console.error(error.message));
process.stdin.on("data", async () => console.log(await redis.incr("counted")));

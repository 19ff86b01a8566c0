// BullMQ flows for test_job_queues.py: node flows.js PORT. It prints "halfway", and goes on when it gets a line.
const assert = require("node:assert/strict");
const { once } = require("node:events");
const { setTimeout: sleep } = require("node:timers/promises");
const { FlowProducer, Queue, Worker } = require("bullmq");

const FLOWS = 20;
const connection = { host: "127.0.0.1", port: Number(process.argv[2]) };
const options = { connection, concurrency: 3, lockDuration: 4000, stalledInterval: 1000, maxStalledCount: 100 };
const reporting = (emitter) => emitter.on("error", (error) => console.error(error.message));

(async () => {
  const producer = reporting(new FlowProducer({ connection }));
  for (let flow = 0; flow < FLOWS; flow++) {
    const children = [1, 2, 3].map((part) => ({ name: "part", queueName: "parts", data: { value: flow * part } }));
    await producer.add({ name: "sum", queueName: "sums", data: { flow }, children });
  }
  const killed = once(process.stdin, "data");
  let started = 0;
  const part = async (job) => {
    if (++started === FLOWS) console.log("halfway");
    if (started > 2 * FLOWS) await killed;
    return job.data.value;
  };
  const sum = async (job) => Object.values(await job.getChildrenValues()).reduce((left, right) => left + right);
  for (const copy of [1, 2]) [new Worker("parts", part, options), new Worker("sums", sum, options)].forEach(reporting);
  await killed;
  const sums = reporting(new Queue("sums", { connection }));
  while ((await sums.getCompletedCount()) < FLOWS) await sleep(50);
  for (const job of await sums.getCompleted()) assert.equal(job.returnvalue, 6 * job.data.flow);
  assert.equal(await reporting(new Queue("parts", { connection })).getCompletedCount(), 3 * FLOWS);
  console.log("complete");
  process.exit(0);
})();

// Jobs of three BullMQ queues without hash tags: `with_bullmq.js PORT JOBS`. Each queue gets its next job when the last has ended.

const assert = require("node:assert/strict");
const { once } = require("node:events");
const { Queue, Worker } = require("bullmq");

const [port, jobs] = process.argv.slice(2).map(Number);
const options = { connection: { host: "127.0.0.1", port } };
const QUEUES = ["mail", "resize-image", "reports"];

async function work(name) {
  const queue = new Queue(name, options).on("error", assert.ifError);
  const worker = new Worker(name, async ({ data }) => data.number, options).on("error", assert.ifError);
  for (let number = 0; number < jobs / QUEUES.length; number++) {
    const [[, result]] = await Promise.all([once(worker, "completed"), queue.add("job", { number })]);
    assert.equal(result, number);
  }
}

Promise.all(QUEUES.map(work)).then(() => process.exit(0));

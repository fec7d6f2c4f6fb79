// Jobs of three queues of Bee-Queue: `with_bee_queue.js PORT JOBS`. Each queue gets its next job when the last has ended.

const assert = require("node:assert/strict");
const { once } = require("node:events");
const Queue = require("bee-queue");

const [port, jobs] = process.argv.slice(2).map(Number);
const QUEUES = ["mail", "resize-image", "reports"];

async function work(name) {
  const queue = new Queue(name, { redis: { host: "127.0.0.1", port } }).on("error", assert.ifError);
  queue.process(async ({ data }) => data.number);
  for (let number = 0; number < jobs / QUEUES.length; number++) {
    const [[, result]] = await Promise.all([once(queue, "succeeded"), queue.createJob({ number }).save()]);
    assert.equal(result, number);
  }
}

Promise.all(QUEUES.map(work)).then(() => process.exit(0));

// Jobs of three Bull queues with a prefix of their own: `with_bull.js PORT JOBS`. Each queue gets its next job when the last has ended.

const assert = require("node:assert/strict");
const { once } = require("node:events");
const Queue = require("bull");

const [port, jobs] = process.argv.slice(2).map(Number);
const QUEUES = ["mail", "resize-image", "reports"];

async function work(name) {
  const queue = new Queue(name, { prefix: "shop:jobs", redis: { host: "127.0.0.1", port } }).on("error", assert.ifError);
  queue.process(async ({ data }) => data.number);
  for (let number = 0; number < jobs / QUEUES.length; number++) {
    const [[, result]] = await Promise.all([once(queue, "completed"), queue.add({ number })]);
    assert.equal(result, number);
  }
}

Promise.all(QUEUES.map(work)).then(() => process.exit(0));

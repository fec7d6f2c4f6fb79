// BullMQ's driver for `drain.py`: ten jobs at a time. The first argument is the number of workers, each of which has its own connections.

const assert = require("node:assert/strict");
const { Queue, Worker } = require("bullmq");

const [workers, action, port, jobs] = process.argv.slice(2);
const connection = { host: "127.0.0.1", port: Number(port) };
const NAME = "{mail}";

async function fill() {
  const queue = new Queue(NAME, { connection }).on("error", assert.ifError);
  await queue.addBulk(Array.from({ length: Number(jobs) }, (_, number) => ({ name: "job", data: { number } })));
  await queue.close();
}

if (action === "fill") {
  fill();
} else {
  const options = { connection, concurrency: 10 / workers };
  for (let count = 0; count < workers; count++) {
    new Worker(NAME, async ({ data }) => console.log(`${data.number}`), options).on("error", assert.ifError);
  }
}

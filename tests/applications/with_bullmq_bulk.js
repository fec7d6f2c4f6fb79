// BullMQ's `addBulk` of 1,000 jobs to a queue with a hash tag: `with_bullmq_bulk.js PORT PORT`.
//
// That is one pipeline with a script for each job, which computes the name of the job's key. A worker waits behind the other port.

const assert = require("node:assert/strict");
const { writeFileSync } = require("node:fs");
const { Queue, Worker } = require("bullmq");

const [one, other] = process.argv.slice(2).map((port) => ({ connection: { host: "127.0.0.1", port: Number(port) } }));
const NUMBERS = Array.from({ length: 1000 }, (_, index) => index + 1);

async function eachJobRunsOnceAndInOrder() {
  const runs = [];
  const queue = new Queue("{mail}", one).on("error", assert.ifError);
  const worker = new Worker("{mail}", async ({ data }) => runs.push(data.number), other).on("error", assert.ifError);
  const finished = new Promise((resolve) => worker.on("completed", (_, count) => count === NUMBERS.length && resolve()));
  await Promise.all([queue.waitUntilReady(), worker.waitUntilReady()]);

  const began = performance.now();
  const jobs = await queue.addBulk(NUMBERS.map((number) => ({ name: "send", data: { number } })));
  writeFileSync("figures", `addBulk takes ${Math.round(performance.now() - began)} ms`);
  assert.deepEqual(jobs.map(({ id }) => Number(id)), NUMBERS);

  await finished;
  await worker.close();
  assert.deepEqual(runs, NUMBERS);
  assert.deepEqual(Object.entries(await queue.getJobCounts()).filter(([, count]) => count), [["completed", NUMBERS.length]]);
  const stored = await Promise.all(jobs.map(({ id }) => queue.getJob(id)));
  assert.deepEqual(stored.map(({ returnvalue }) => returnvalue), NUMBERS);
}

eachJobRunsOnceAndInOrder().then(() => process.exit(0));

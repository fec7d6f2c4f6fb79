// BullMQ at a fixed rate: `queues.mjs PRODUCER_PORT WORKER_PORT`. After SIGTERM it checks that every job has run exactly once.
// It prints "ready", a line for each fault, and the numbers of jobs.

import { subscribe } from "node:diagnostics_channel";
import { createRequire } from "node:module";
import { setTimeout as sleep } from "node:timers/promises";

const { Queue, Worker } = createRequire(new URL("../../tests/libraries/clients/node/", import.meta.url))("bullmq");

const QUEUES = [
  { name: "tagged", prefix: "{bull}", perSecond: 20 },
  { name: "plain", prefix: "bull", perSecond: 1 },
];
const DRAIN_MS = 40_000;

const [producerPort, workerPort] = process.argv.slice(2).map(Number);
let isStopping = false;
process.on("SIGTERM", () => (isStopping = true));

function fault(text) {
  console.log(`fault: ${new Date().toISOString()} ${text}`);
}

async function open({ name, prefix, perSecond }) {
  const options = (port) => ({ prefix, connection: { host: "127.0.0.1", port, maxRetriesPerRequest: null } });
  const [runs, completed] = [[], new Set()];
  const queue = new Queue(name, options(producerPort));
  const worker = new Worker(name, async ({ data }) => (runs[data.number] += 1), { ...options(workerPort), concurrency: 4 });
  queue.on("error", (error) => fault(`the producer of ${name}: ${error.message}`));
  worker.on("error", (error) => fault(`the worker of ${name}: ${error.message}`));
  worker.on("failed", (job, error) => fault(`job ${job?.id} of ${name} has failed: ${error.message}`));
  worker.on("stalled", (id) => fault(`job ${id} of ${name} has stalled`));
  worker.on("completed", (job) => completed.add(job.data.number));
  await Promise.all([queue.waitUntilReady(), worker.waitUntilReady()]);
  return { name, perSecond, queue, runs, completed };
}

async function produce({ name, perSecond, queue, runs }) {
  let lastId = 0;
  for (let due = performance.now(); !isStopping; due += 1000 / perSecond) {
    await sleep(Math.max(0, due - performance.now()));
    const number = runs.push(0) - 1;
    try {
      const { id } = await queue.add("job", { number }, { removeOnComplete: 100 });
      if (Number(id) !== lastId + 1) fault(`job ${id} of ${name} follows job ${lastId}`);
      lastId = Number(id);
    } catch (error) {
      fault(`the producer of ${name}: ${error.message}`);
    }
  }
}

async function check({ name, queue, runs, completed }) {
  const end = performance.now() + DRAIN_MS;
  while (completed.size < runs.length && performance.now() < end) await sleep(50);
  runs.forEach((count, number) => {
    if (count !== 1) fault(`number ${number} of ${name} has run ${count} times`);
    else if (!completed.has(number)) fault(`number ${number} of ${name} is not completed`);
  });
  for (const [state, count] of Object.entries(await queue.getJobCounts())) {
    if (count > 0 && state !== "completed") fault(`${count} jobs of ${name} are ${state}`);
  }
  return `${runs.length.toLocaleString("en")} ${name} jobs`;
}

const queues = await Promise.all(QUEUES.map(open));
// BullMQ reconnects without an event, so every later socket counts.
subscribe("net.client.socket", () => fault("BullMQ reconnects"));
console.log("ready");
await Promise.all(queues.map(produce));
console.log(`done: ${(await Promise.all(queues.map(check))).join(", ")}`);
process.exit(0);

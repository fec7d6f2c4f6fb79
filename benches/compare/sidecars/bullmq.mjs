// `bullmq.mjs PORT IN_FLIGHT WARMUP_SECONDS SECONDS`: keeps so many jobs in a queue with a hash tag, and prints how many finish in a second.

import { createRequire } from "node:module";
import { setTimeout as sleep } from "node:timers/promises";

const { Queue, Worker } = createRequire(new URL("../../../tests/libraries/clients/node/", import.meta.url))("bullmq");

const [port, inFlight, warmupSeconds, seconds] = process.argv.slice(2).map(Number);
const options = { connection: { host: "127.0.0.1", port }, prefix: "{bull}" };

function fail(error) {
  console.error(error);
  process.exit(1);
}

const queue = new Queue("mail", options).on("error", fail);
const add = () => queue.add("send", { to: "someone" }, { removeOnComplete: 100 }).catch(fail);
await Promise.all(Array.from({ length: inFlight }, add));

let finished = 0;
const worker = new Worker("mail", async () => 1, { ...options, concurrency: inFlight }).on("error", fail);
worker.on("completed", () => {
  finished += 1;
  add();
});

// Node compiles its hot code during the first jobs.
while (finished < 10 * inFlight) await sleep(10);
await sleep(1000 * warmupSeconds);
finished = 0;
const began = performance.now();
await sleep(1000 * seconds);
console.log((1000 * finished) / (performance.now() - began));
process.exit(0);

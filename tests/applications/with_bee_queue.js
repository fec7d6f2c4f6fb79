// Bee-Queue with its default names of keys, and workers behind each port: `with_bee_queue.js PORT PORT`.
//
// A script adds a job, BRPOPLPUSH takes it, and a MULTI finishes it and publishes its result. Each has keys on several shards.

const assert = require("node:assert/strict");
const { once } = require("node:events");
const Queue = require("bee-queue");

const PORTS = process.argv.slice(2).map(Number);
const range = (length) => Array.from({ length }, (_, number) => number);
const NO_JOBS = { waiting: 0, active: 0, succeeded: 0, failed: 0, delayed: 0 };

// The same queue through each port. Without `storeJobs`, getJob() asks the server.
function ends(name, settings) {
  const open = (port) => new Queue(name, { redis: { host: "127.0.0.1", port }, storeJobs: false, ...settings });
  return Promise.all(PORTS.map((port) => open(port).on("error", assert.ifError).ready()));
}

// Resolves to the IDs and results of an event of all workers, when there are `count`.
function hear(queue, event, count) {
  const heard = [];
  return new Promise((resolve) => queue.on(event, (id, result) => heard.push([id, result]) === count && resolve(heard)));
}

async function eachJobRunsOnce() {
  const queues = await ends("mail", { activateDelayedJobs: true, delayedDebounce: 10 });
  const [one, other] = queues;
  const plain = range(150).map((number) => one.createJob({ number, fail: 0 }));
  const late = range(10).map((number) => other.createJob({ number, fail: 0 }).delayUntil(Date.now() + 200));
  const again = range(10).map((number) => other.createJob({ number, fail: 1 }).retries(1).backoff("fixed", 10));
  const hopeless = other.createJob({ fail: 1 });
  const jobs = [...plain, ...late, ...again];
  const heard = queues.map((queue) => hear(queue, "job succeeded", jobs.length));
  const givenUp = hear(one, "job failed", 1);

  const runs = new Map();
  const workers = new Set();
  for (const queue of queues) {
    queue.process(4, async ({ id, data }) => {
      runs.set(id, (runs.get(id) ?? 0) + 1);
      workers.add(queue);
      if (data.fail >= runs.get(id)) throw new Error("on purpose");
      return 2 * data.number;
    });
  }
  const [errors] = await Promise.all([one.saveAll(plain), ...[...late, ...again, hopeless].map((job) => job.save())]);
  assert.deepEqual([...errors.values()], []);

  const results = jobs.map(({ id, data }) => [id, 2 * data.number]).sort();
  for (const events of await Promise.all(heard)) assert.deepEqual(events.sort(), results);
  assert.deepEqual(await givenUp, [[hopeless.id, new Error("on purpose")]]);
  assert.deepEqual(await one.checkHealth(), { ...NO_JOBS, succeeded: jobs.length, failed: 1, newestJob: jobs.length + 1 });
  for (const { id, data } of jobs) {
    assert.equal(runs.get(id), 1 + data.fail, `the runs of job ${id}`);
    assert.equal((await other.getJob(id)).status, "succeeded");
  }
  assert.equal(runs.get(hopeless.id), 1);
  assert.equal(workers.size, 2, "both workers had jobs");
  await Promise.all(queues.map((queue) => queue.close()));
}

async function aStalledJobRunsAgain() {
  const [one, other] = await ends("reports", { stallInterval: 100 });
  for (const id of ["removed", "stalls"]) await one.createJob({ number: 21 }).setId(id).save();
  assert.equal((await other.createJob({ number: 0 }).setId("stalls").save()).id, null, "an ID is taken once");
  await other.removeJob("removed");
  assert.equal(await one.getJob("removed"), null);

  // This worker takes the job, and leaves without having finished it.
  await new Promise((taken) => one.process(() => new Promise(() => taken())));
  await assert.rejects(one.close(1), /timed out/);
  assert.deepEqual(await other.checkHealth(), { ...NO_JOBS, active: 1, newestJob: 0 });
  while ((await other.checkStalledJobs()) === 0);

  other.process(async ({ data }) => 2 * data.number);
  assert.deepEqual(await once(other, "job succeeded"), ["stalls", 42]);
  assert.deepEqual(await other.checkHealth(), { ...NO_JOBS, succeeded: 1, newestJob: 0 });
  await other.close();
}

eachJobRunsOnce().then(aStalledJobRunsAgain).then(() => process.exit(0));
// Node ends by itself when nothing is left to wait for.
process.exitCode = 1;

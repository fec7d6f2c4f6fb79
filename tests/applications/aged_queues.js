// The driver of aged.py: `aged_queues.js age PLAN` and `aged_queues.js measure PLAN`, where PLAN is JSON.
//
// `age` lets the library finish `kept` jobs on the plain server at the port `source`. `measure` copies those keys to `port`, and runs
// `rounds` of `jobs` jobs there, in that queue and in a fresh one by turns. It writes what a job has cost to fresh.json and aged.json.
// Only one step of one job is under way at a time, so that the commands do not depend on who wins a race.

const assert = require("node:assert/strict");
const { once } = require("node:events");
const fs = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const BeeQueue = require("bee-queue");
const { Queue, Worker } = require("bullmq");
const Redis = require("ioredis");

const PLAN = JSON.parse(process.argv[3]);
// The names have the same length and CRC16. So each key of one queue is in the same slot as its counterpart in the other.
const NAMES = { fresh: "fresh-jobs", aged: "aged-acaiz" };
const BATCH = 1000;
const EVENTS_MAX = 10000;
// The first jobs load scripts and open connections.
const WARM_UP_JOBS = 2;
// weft cleans up after it has answered.
const SETTLE_MS = 30;

const range = (length) => Array.from({ length }, (_, number) => number);
const sum = (numbers) => numbers.reduce((total, number) => total + number, 0);
const address = (port) => ({ host: "127.0.0.1", port });
const strict = (emitter) => emitter.on("error", assert.ifError);
const connect = (port) => strict(new Redis(address(port)));
const work = async ({ data }) => 2 * data.number;
const heard = (emitter, event, count) => new Promise((resolve) => emitter.on(event, () => --count === 0 && resolve()));

// For each library, `open` answers `job`, which adds, takes and finishes one job, and `check`, which needs the number of finished ones.
const beeQueue = {
  counter: (name) => `bq:${name}:id`,

  async age(name) {
    const queue = strict(new BeeQueue(name, { redis: address(PLAN.source), getEvents: false }));
    for (let added = 0; added < PLAN.kept; added += BATCH) await queue.saveAll(range(BATCH).map((number) => queue.createJob({ number })));
    await heard(queue.process(50, work), "succeeded", PLAN.kept);
  },

  async open(name) {
    const queue = strict(new BeeQueue(name, { redis: address(PLAN.port), storeJobs: false, stallInterval: 3600000 }));
    await queue.ready();
    // The worker holds each job until the next one is there, so its BRPOPLPUSH never waits.
    let held = await queue.createJob({ number: 0 }).save();
    queue.process((job) => new Promise((release) => queue.emit("held", release)).then(() => work(job)));
    let [release] = await once(queue, "held");
    return {
      async job(number) {
        const next = await queue.createJob({ number }).save();
        release();
        const [result, taken] = await Promise.all([once(queue, "job succeeded"), once(queue, "held")]);
        assert.deepEqual(result, [held.id, 2 * held.data.number]);
        [held, release] = [next, taken[0]];
      },
      async check(succeeded) {
        assert.deepEqual(await queue.checkHealth(), { waiting: 0, active: 1, succeeded, failed: 0, delayed: 0, newestJob: Number(held.id) });
      },
    };
  },
};

const bullmq = (prefix) => ({
  counter: (name) => `${prefix(name)}:${name}:id`,

  async age(name) {
    const options = { connection: address(PLAN.source), prefix: prefix(name) };
    const queue = strict(new Queue(name, options));
    for (let added = 0; added < PLAN.kept; added += BATCH) await queue.addBulk(range(BATCH).map((number) => ({ name: "job", data: { number } })));
    await heard(strict(new Worker(name, work, { ...options, concurrency: 50 })), "completed", PLAN.kept);
    assert.ok((await connect(PLAN.source).xlen(queue.toKey("events"))) >= EVENTS_MAX, "the events are at their limit");
  },

  async open(name) {
    const options = { connection: address(PLAN.port), prefix: prefix(name) };
    const queue = strict(new Queue(name, options));
    const worker = strict(new Worker(name, null, { ...options, lockDuration: 3600000 }));
    const results = new Map();
    return {
      async job(number) {
        const { id } = await queue.add("job", { number });
        const job = await worker.getNextJob("token", { block: false });
        assert.equal(job.id, id);
        await job.moveToCompleted(await work(job), "token", false);
        results.set(id, 2 * number);
      },
      async check(completed) {
        assert.deepEqual(await queue.getJobCounts("wait", "active", "completed", "failed"), { wait: 0, active: 0, completed, failed: 0 });
        for (const [id, result] of results) assert.equal((await queue.getJob(id)).returnvalue, result);
        const events = await connect(PLAN.port).xrevrange(queue.toKey("events"), "+", "-");
        const told = events.filter(([, fields]) => fields[1] === "completed").map(([, fields]) => fields[3]);
        assert.deepEqual(told.slice(0, results.size), [...results.keys()].reverse().slice(0, Math.max(told.length, 1)));
        // Trimming removes whole nodes of at most 100 entries.
        assert.ok(events.length < EVENTS_MAX + 200, "the events are trimmed");
      },
    };
  },
});

const LIBRARY = { "bee-queue": beeQueue, bullmq: bullmq(() => "bull"), "bullmq-tag": bullmq((name) => `{${name}}`) }[PLAN.library];

async function copyKeys(from, to) {
  for await (const keys of from.scanStream({ count: BATCH })) {
    const dumps = await from.pipeline(keys.map((key) => ["dumpBuffer", key])).exec();
    // A key without a DUMP has expired meanwhile.
    const commands = keys.flatMap((key, at) => (dumps[at][1] ? [["restore", key, 0, dumps[at][1], "REPLACE"]] : []));
    for (const [error] of [...dumps, ...(await to.pipeline(commands).exec())]) assert.ifError(error);
  }
}

// The CPU time of all threads of a process. Its `stat` counts in ticks, which are longer than a round on a plain server.
function cpuMs(pid) {
  const threads = fs.readdirSync(`/proc/${pid}/task`);
  return sum(threads.map((thread) => parseInt(fs.readFileSync(`/proc/${pid}/task/${thread}/schedstat`, "utf8")))) / 1e6;
}

async function round(queue, shards) {
  await Promise.all(shards.map((shard) => shard.config("RESETSTAT")));
  const before = sum(PLAN.pids.map(cpuMs));
  for (const number of range(PLAN.jobs)) await queue.job(number);
  await sleep(SETTLE_MS);
  const cpu = sum(PLAN.pids.map(cpuMs)) - before;
  const info = (await Promise.all(shards.map((shard) => shard.info("stats", "commandstats")))).join("\n");
  const total = (label) => sum([...info.matchAll(new RegExp(`^${label}(\\d+)`, "gm"))].map((match) => Number(match[1])));
  return {
    cpu,
    commands: total("total_commands_processed:") - shards.length,
    dumps: total("cmdstat_dump:calls="),
    bytes: total("total_net_(?:in|out)put_bytes:"),
  };
}

async function measure() {
  const target = connect(PLAN.port);
  const shards = PLAN.shards.map(connect);
  await copyKeys(connect(PLAN.source), target);
  // With the same IDs, the jobs of both queues are in the same slots too.
  await target.set(LIBRARY.counter(NAMES.fresh), PLAN.kept);

  // If one queue fails, the other still gets its figures.
  const sides = new Set(Object.keys(NAMES).map((age) => ({ age, rounds: [] })));
  async function each(step) {
    for (const side of sides) {
      await step(side).catch((error) => {
        console.error(`the ${side.age} queue:`, error);
        sides.delete(side);
      });
    }
  }
  await each(async (side) => {
    side.queue = await LIBRARY.open(NAMES[side.age]);
    for (const number of range(WARM_UP_JOBS)) await side.queue.job(number);
    await sleep(SETTLE_MS);
  });
  for (const _ of range(PLAN.rounds)) await each(async ({ queue, rounds }) => rounds.push(await round(queue, shards)));
  await each(async ({ age, queue, rounds }) => {
    const jobs = PLAN.rounds * PLAN.jobs;
    await queue.check((age === "aged" ? PLAN.kept : 0) + WARM_UP_JOBS + jobs);
    const cost = Object.keys(rounds[0]).map((figure) => [figure, sum(rounds.map((it) => it[figure])) / jobs]);
    fs.writeFileSync(`${age}.json`, JSON.stringify(Object.fromEntries(cost)));
  });
  if (sides.size < 2) process.exit(1);
}

(process.argv[2] === "age" ? LIBRARY.age(NAMES.aged) : measure()).then(() => process.exit(0));
// Node ends by itself when nothing is left to wait for.
process.exitCode = 1;

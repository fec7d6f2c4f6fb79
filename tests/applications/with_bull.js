// Bull with its default names of keys, and workers behind each port: `with_bull.js PORT PORT`.
//
// Bull's scripts build the keys of jobs and locks themselves, and publish the events that other processes hear.

const assert = require("node:assert/strict");
const Queue = require("bull");

const PORTS = process.argv.slice(2).map(Number);
const range = (length) => Array.from({ length }, (_, number) => number);
const NO_JOBS = { waiting: 0, active: 0, completed: 0, failed: 0, delayed: 0, paused: 0 };

// The same queue through each port.
function ends(name) {
  return PORTS.map((port) => new Queue(name, { redis: { host: "127.0.0.1", port } }).on("error", assert.ifError));
}

// Listens for an event of all workers. `ids` are the jobs that it was heard of, and `all` resolves when there are `count`.
async function listen(queue, event, count) {
  // on() subscribes too, but does not tell when it has.
  await queue._registerEvent(event);
  const ids = [];
  return { ids, all: new Promise((resolve) => queue.on(event, (id) => ids.push(id) === count && resolve())) };
}

async function eachJobRunsOnce() {
  const queues = ends("mail");
  const options = [{}, { priority: 2 }, { delay: 50 }, { lifo: true }];
  const plain = range(200).map((number) => ({ data: { number, fail: 0 }, opts: options[number % options.length] }));
  const again = range(10).map((number) => ({ data: { number, fail: 1 }, opts: { attempts: 2, backoff: 10 } }));
  const heard = await Promise.all(queues.map((queue) => listen(queue, "global:completed", plain.length + again.length)));
  const givenUp = await listen(queues[0], "global:failed", 1);

  const runs = new Map();
  const workers = new Set();
  for (const queue of queues) {
    queue.process(4, async ({ id, data, attemptsMade }) => {
      runs.set(id, (runs.get(id) ?? 0) + 1);
      workers.add(queue);
      if (data.fail > attemptsMade) throw new Error("on purpose");
      return 2 * data.number;
    });
  }
  const jobs = (await Promise.all([queues[0].addBulk(plain), queues[1].addBulk(again)])).flat();
  const hopeless = await queues[1].add({ fail: 1 });
  await Promise.all([...heard, givenUp].map(({ all }) => all));

  assert.deepEqual(await queues[0].getJobCounts(), { ...NO_JOBS, completed: jobs.length, failed: 1 });
  for (const { id, data } of jobs) {
    assert.equal(runs.get(id), 1 + data.fail, `the runs of job ${id}`);
    assert.equal((await queues[1].getJob(id)).returnvalue, 2 * data.number);
  }
  assert.equal(runs.get(hopeless.id), 1);
  assert.equal((await queues[0].getJob(hopeless.id)).failedReason, "on purpose");
  assert.equal(workers.size, 2, "both workers had jobs");
  for (const { ids } of heard) assert.deepEqual(ids.sort(), jobs.map(({ id }) => id).sort());

  // A negative grace period includes the jobs that ended in this very millisecond.
  assert.equal((await queues[1].clean(-1000, "completed")).length, jobs.length);
  assert.deepEqual(await queues[0].getJobCounts(), { ...NO_JOBS, failed: 1 });
  assert.equal(await queues[0].getJob(jobs[0].id), null);
  await Promise.all(queues.map((queue) => queue.close()));
}

async function prioritiesOrderAPausedQueue() {
  const [one, other] = ends("reports");
  await one.pause();
  const priorities = range(30).map((number) => 1 + ((7 * number) % 30));
  for (const [at, priority] of priorities.entries()) await [one, other][at % 2].add({}, { priority, jobId: `p${priority}` });
  await other.add({}, { priority: 1, jobId: "p30" });
  await (await one.getJob("p15")).remove();
  assert.deepEqual(await other.getJobCounts(), { ...NO_JOBS, paused: 29 });

  const { all } = await listen(one, "global:completed", 29);
  const order = [];
  other.process(async (job) => void order.push(job.opts.priority));
  await one.resume();
  await all;
  assert.deepEqual(order, range(31).filter((priority) => priority !== 0 && priority !== 15));

  await other.close();
  await one.obliterate();
  assert.deepEqual(await one.client.keys("bull:reports:*"), []);
  await one.close();
}

eachJobRunsOnce().then(prioritiesOrderAPausedQueue).then(() => process.exit(0));
// Node ends by itself when nothing is left to wait for.
process.exitCode = 1;

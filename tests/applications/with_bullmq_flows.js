// BullMQ's flows, within one queue and across queues: `with_bullmq_flows.js PORT PORT`.
//
// A flow is one MULTI with a script for each job. A child's script writes to the queue of its parent, whose name it finds in its arguments.
// The queues have hash tags, or plain names for the preset `bullmq`. One has a backlog, so that its values are large.

const assert = require("node:assert/strict");
const { writeFileSync } = require("node:fs");
const { FlowProducer, Queue, Worker } = require("bullmq");

const [one, other] = process.argv.slice(2).map((port) => ({ connection: { host: "127.0.0.1", port: Number(port) } }));
const WIDE = 40;

const numbers = (count) => Array.from({ length: count }, (_, index) => index + 1);

// A job whose result is its number, plus the results of its children.
const job = (queueName, number, children) => ({ name: "sum", queueName, data: { number }, children });
const sumOf = ({ data, children = [] }) => children.reduce((sum, child) => sum + sumOf(child), data.number);
const jobsOf = ({ job, children = [] }) => [job, ...children.flatMap(jobsOf)];

// The first flows keep to one queue, so that the scripts have never left it when the later ones do.
function flowsOver([home, second, third]) {
  const leaves = (queue, count) => numbers(count).map((number) => job(queue, number));
  return [
    ...numbers(3).map((number) => job(home, number, leaves(home, 3))),
    ...numbers(3).map((number) => job(home, number, leaves(second, 3))),
    job(home, 1, [job(second, 2, leaves(third, 2)), job(third, 3, leaves(home, 2))]),
    job(home, 1, leaves(home, WIDE)),
    job(home, 1, leaves(third, WIDE)),
  ];
}

async function eachParentRunsOnceAfterItsChildren(names, backlogLength) {
  const queues = names.map((name) => new Queue(name, one).on("error", assert.ifError));
  const producer = new FlowProducer(one).on("error", assert.ifError);
  const backlog = numbers(backlogLength).map((number) => ({ name: "later", data: { number }, opts: { delay: 3_600_000 } }));
  await queues[0].addBulk(backlog);

  const flows = flowsOver(names);
  const trees = [];
  const began = performance.now();
  for (const flow of flows) trees.push(await producer.add(flow));
  const elapsed = performance.now() - began;

  const runs = [];
  const add = async (job) => {
    runs.push(job.id);
    return Object.values(await job.getChildrenValues()).reduce((sum, value) => sum + value, job.data.number);
  };
  const workers = names.map((name) => new Worker(name, add, { ...other, concurrency: 4 }).on("error", assert.ifError));
  // These are added while the workers run.
  const more = flowsOver(names).slice(0, -2);
  const allDone = untilCompleted(workers, [...flows, ...more]);
  trees.push(...(await producer.addBulk(more)));
  await allDone;
  await Promise.all(workers.map((worker) => worker.close()));

  assert.deepEqual(runs.toSorted(), trees.flatMap(jobsOf).map(({ id }) => id).toSorted());
  const roots = await Promise.all(trees.map(({ job }) => queues[0].getJob(job.id)));
  assert.deepEqual(roots.map(({ returnvalue }) => returnvalue), [...flows, ...more].map(sumOf));
  assert.equal(await queues[0].getDelayedCount(), backlogLength);
  return `${flows.length} flows of ${names[0]} take ${Math.round(elapsed)} ms`;
}

// Resolves when `workers` have completed as many jobs as `flows` have.
function untilCompleted(workers, flows) {
  let left = flows.flatMap(jobsOf).length;
  const { promise, resolve, reject } = Promise.withResolvers();
  for (const worker of workers) {
    worker.on("completed", () => --left === 0 && resolve());
    worker.on("failed", (_, error) => reject(error));
  }
  return promise;
}

async function main() {
  const tagged = await eachParentRunsOnceAfterItsChildren(["{orders}", "{mail}", "{invoices}"], 2000);
  // In a cluster, each call for these queues crosses shards.
  const plain = await eachParentRunsOnceAfterItsChildren(["orders", "mail", "invoices"], 100);
  writeFileSync("figures", `${tagged}; ${plain}`);
}

main().then(() => process.exit(0));

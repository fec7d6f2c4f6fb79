// examples/outbox/bullmq_outbox.mjs with node-postgres and workers of BullMQ; relayed.py runs it.
//
// Each way to add a job is tried with a commit and with a rollback. The queues have a prefix, default options and a database of their own.

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { FlowProducer, Queue, Worker } from "bullmq";
import Redis from "ioredis";
import pg from "pg";
import { inOutbox } from "./bullmq_outbox.mjs";

const db = Number(process.env.REDIS_DATABASES.split(" ")[0]);
const port = Number(process.env.REDIS_PORT);
const prefix = "shop";
const options = { connection: { host: "127.0.0.1", port, db }, prefix };
const mail = new Queue("{mail}", { ...options, defaultJobOptions: { attempts: 3 } });
const byUrl = new Queue("{mail}", { connection: { url: `redis://127.0.0.1:${port}/${db}` }, prefix });
const instance = new Redis({ host: "127.0.0.1", port, db });
const byInstance = new Queue("{mail}", { connection: instance, prefix });
const cutOff = new Queue("{mail}", { connection: { host: "127.0.0.1", port: Number(process.env.CLOSED_PORT), db }, prefix });
cutOff.on("error", () => {});
const flows = new FlowProducer(options);
const sql = new pg.Client();
await sql.connect();

const ways = {
  plain: (name) => inOutbox(sql, mail).add(name, { text: "\u0000 é" }),
  delayed: (name) => inOutbox(sql, mail).add(name, {}, { delay: 200 }),
  urgent: (name) => inOutbox(sql, mail).add(name, {}, { priority: 1 }),
  named: async (name) => assert.equal((await inOutbox(sql, mail).add(name, {}, { jobId: name })).id, name),
  bulk: async (name) => assert.equal((await inOutbox(sql, mail).addBulk([{ name, data: {}, opts: { jobId: name } }]))[0].id, name),
  url: (name) => inOutbox(sql, byUrl).add(name, {}),
  instance: (name) => inOutbox(sql, byInstance).add(name, {}),
  "cut off": (name) => inOutbox(sql, cutOff).add(name, {}),
  flow: (name) => inOutbox(sql, flows).add({ name, queueName: "{mail}", children: [{ name: `${name} step`, queueName: "{steps}" }] }),
};

async function transaction(ending, work) {
  await sql.query("BEGIN");
  await sql.query("INSERT INTO orders (item) VALUES ('lamp')");
  await work();
  await sql.query(ending);
}

await assert.rejects(ways.plain("outside"), /only be used in transaction blocks/);
await transaction("COMMIT", () => inOutbox(sql, mail).add("orphan", {}, { parent: { id: "none", queue: mail.qualifiedName } }));
writeFileSync("errors", "BullMQ has refused the job\n");
for (const ending of ["ROLLBACK", "COMMIT"]) {
  for (const [way, add] of Object.entries(ways)) {
    await transaction(ending, () => add(`${way} ${ending}`));
  }
}
const many = Array.from({ length: 1000 }, () => ({ name: "thousand", data: {} }));
await transaction("COMMIT", () => inOutbox(sql, mail).addBulk(many));

const expected = [...Object.keys(ways).map((way) => `${way} COMMIT`), "flow COMMIT step", ...many.map((job) => job.name)];
const runs = [];
const done = Promise.withResolvers();
const run = async (job) => runs.push(job) === expected.length && done.resolve();
const workers = ["{mail}", "{steps}"].map((name) => new Worker(name, run, { ...options, concurrency: 8 }));
await done.promise;
await Promise.all(workers.map((worker) => worker.close()));

const names = runs.map((job) => job.name);
assert.deepEqual(names.toSorted(), expected.toSorted());
assert.ok(names.indexOf("flow COMMIT step") < names.indexOf("flow COMMIT"));
const plain = runs[names.indexOf("plain COMMIT")];
assert.deepEqual([plain.data, plain.opts.attempts], [{ text: "\u0000 é" }, 3]);
assert.equal(await mail.count(), 0);
process.exit();

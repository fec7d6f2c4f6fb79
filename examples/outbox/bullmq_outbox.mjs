// Jobs and flows of BullMQ 6 that commit with a PostgreSQL transaction, through `weft outbox`.
//
// Copy this file into your project. `sql` is the client of node-postgres that has the transaction:
//
//   await sql.query("BEGIN");
//   await sql.query("INSERT INTO orders (item) VALUES ($1)", [item]);
//   await inOutbox(sql, queue).add("receipt", { item });
//   await sql.query("COMMIT");
//
// BullMQ builds the commands, so its prefix, job options and Redis database apply. The job is added later, so the `id` of the returned job
// is undefined unless you choose a `jobId`.

import { RedisQueueBackend } from "bullmq";
// @ts-expect-error: BullMQ declares the types of its scripts only for bundlers.
import scripts from "bullmq/dist/cjs/scripts/index.js";

/** @typedef {{ query(text: string, values?: unknown[]): Promise<{ rows: any[] }> }} Sql */
/** @typedef {{ name: string, words: (string | { base64: string })[] }} Call */

/**
 * Returns `producer`, with an `add` and an `addBulk` that write one row to the outbox.
 *
 * @template {import("bullmq").Queue | import("bullmq").FlowProducer} Producer
 * @param {Sql} sql
 * @param {Producer} producer
 * @returns {Pick<Producer, "add" | "addBulk">}
 */
export function inOutbox(sql, producer) {
  const real = /** @type {any} */ (producer.getBackend());
  const database = databaseOf(real.connection.opts);
  const batch = () => new Batch(sql, database);
  const client = {
    multi: batch,
    pipeline: batch,
    runCommand: (/** @type {string} */ name, /** @type {unknown[]} */ args) => batch().runCommand(name, args).exec(),
  };
  const connection = /** @type {any} */ ({ client });
  const backend = new OutboxBackend(connection, real.name, real.keys, real.queue.toKey, real.queue.opts, undefined, false);
  return Object.assign(Object.create(producer), { backend });
}

/** Answers with the IDs that the caller has chosen, because there is no reply. */
class OutboxBackend extends RedisQueueBackend {
  /** @type {RedisQueueBackend["addJob"]} */
  async addJob(job, jobId, parentKeyOpts) {
    await super.addJob(job, jobId, parentKeyOpts);
    return jobId;
  }

  /** @type {RedisQueueBackend["addJobs"]} */
  async addJobs(entries, onJobAdded) {
    await super.addJobs(entries);
    for (const [index, entry] of entries.entries()) {
      onJobAdded?.(index, entry.jobId);
    }
    return entries.map((entry) => entry.jobId);
  }
}

/** Stands in for a pipeline or a MULTI, and becomes one row. */
class Batch {
  /**
   * @param {Sql} sql
   * @param {number} database
   */
  constructor(sql, database) {
    this.sql = sql;
    this.database = database;
    /** @type {Call[]} */
    this.calls = [];
  }

  /**
   * @param {string} versionedName
   * @param {unknown[]} args
   */
  runCommand(versionedName, args) {
    const [name] = versionedName.split(":");
    if (!/^add.*Job$|^releaseParent/.test(name)) {
      throw new Error(`the outbox only adds jobs, and cannot run ${name}; get the job from the queue itself`);
    }
    this.calls.push({ name, words: args.map(toWord) });
    return this;
  }

  async exec() {
    // The INSERT takes this lock anyway. PostgreSQL refuses the statement outside a transaction.
    await this.sql.query("LOCK TABLE weft_outbox IN ROW EXCLUSIVE MODE");
    const stored = new Map();
    /** @type {unknown[][]} */
    const commands = [["SELECT", this.database]];
    for (const { name, words } of this.calls) {
      const { content, keys } = scripts[name];
      if (!stored.has(name)) {
        const text = name.startsWith("add") ? withErrors(content) : content;
        const { rows } = await this.sql.query("SELECT weft_outbox_script($1) AS name", [text]);
        stored.set(name, rows[0].name);
      }
      commands.push(["EVAL", { script: stored.get(name) }, keys, ...words]);
    }
    await this.sql.query("INSERT INTO weft_outbox (commands) VALUES ($1)", [JSON.stringify(commands)]);
    return this.calls.map(() => [null, null]);
  }
}

/**
 * BullMQ's scripts return a negative number if they have added no job, as when its parent is missing. The relay reports only errors.
 *
 * @param {string} script
 */
function withErrors(script) {
  return `local function add()\n${script}\nend
local reply = add()
if type(reply) == 'number' and reply < 0 then return redis.error_reply('ERR BullMQ has refused the job with code ' .. reply) end
return reply`;
}

/** @param {unknown} value */
function toWord(value) {
  return Buffer.isBuffer(value) ? { base64: value.toString("base64") } : String(value ?? "");
}

/** @param {{ url?: string, db?: number, database?: number }} options */
function databaseOf({ url, db, database }) {
  const path = url ? new URL(url).pathname.slice(1) : "";
  return Number(path || (db ?? database ?? 0));
}

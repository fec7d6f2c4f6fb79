// Moves money exactly once, whatever fails on the way: node transfer.js URL ID FROM TO AMOUNT
const { setTimeout: sleep } = require("node:timers/promises");
const Redis = require("ioredis");

const TRANSIENT = /LOCKWAIT|UNAVAILABLE|NOREPLICAS|UNKNOWN|TXNLOST|TXNPENDING|TXNUNCONFIRMED/;

// Returns false if an earlier try has made the transfer.
async function transfer(redis, id, from, to, amount) {
  const done = `done:${id}`;
  // ioredis's own transactions send a bare EXEC. These calls leave in one go, so no other request comes between them.
  const replies = await Promise.all([
    redis.call("MULTI"),
    redis.decrby(from, amount),
    redis.incrby(to, amount),
    redis.set(done, 1, "EX", 3600),
    redis.call("EXEC", "NX", done),
  ]);
  // Redis has no rollback: if a balance is no integer, the other commands still apply.
  const failed = replies.at(-1)?.find((reply) => reply instanceof Error);
  if (failed) throw failed;
  return replies.at(-1) !== null;
}

async function main(url, ...order) {
  // After a lost connection, ioredis would send the rest of a transaction again without its MULTI.
  const redis = new Redis(url, { autoResendUnfulfilledCommands: false, maxRetriesPerRequest: 0, commandTimeout: 15000 });
  // All tries must end long before the marker expires.
  for (let tries = 0; tries < 30; tries++) {
    try {
      console.log((await transfer(redis, ...order)) ? "moved" : "moved before");
      return redis.disconnect();
    } catch (error) {
      if (error.name === "ReplyError" && !TRANSIENT.test(error.message)) throw error;
      console.error(`trying again: ${error.message}`);
      await sleep(500);
    }
  }
  throw new Error("no answer; run it again with the same id");
}

main(...process.argv.slice(2));

// Moves money exactly once, whatever fails on the way: node transfer.js URL ID FROM TO AMOUNT
const { setTimeout: sleep } = require("node:timers/promises");
const Redis = require("ioredis");

const TRANSIENT = /LOCKWAIT|UNAVAILABLE|NOREPLICAS|UNKNOWN|TXNLOST|TXNPENDING|TXNUNCONFIRMED/;

class Refusal extends Error {}

// Returns false if an earlier try has made the transfer.
async function transfer(redis, id, from, to, amount) {
  const done = `done:${id}`;
  if (amount <= 0n || from === to) throw new Refusal("a transfer needs two accounts and an amount above 0");
  for (;;) {
    // The marker is read last: if the balances show an earlier try, so does the marker.
    const debited = await redis.get(from);
    const credited = await redis.get(to);
    if (await redis.exists(done)) return false;
    const rest = integer(debited) - amount;
    const sum = integer(credited) + amount;
    if (rest < 0n) throw new Refusal("insufficient funds");
    // ioredis's own transactions send a bare EXEC. These calls leave in one go, so no other request comes between them.
    // Redis has no rollback, so the transaction has only commands that no value can make fail.
    const replies = await Promise.all([
      redis.call("MULTI"),
      redis.set(from, `${rest}`),
      redis.set(to, `${sum}`),
      redis.set(done, 1, "EX", 3600),
      redis.call("EXEC", "NX", done, ...unchanged(from, debited), ...unchanged(to, credited)),
    ]);
    if (replies.at(-1) !== null) return true;
  }
}

function integer(value) {
  if (value !== null && !/^-?\d+$/.test(value)) throw new Refusal("a balance or the amount is not an integer");
  return BigInt(value ?? 0);
}

function unchanged(key, value) {
  return value === null ? ["NX", key] : ["IFEQ", key, value];
}

async function main(url, id, from, to, amount) {
  // After a lost connection, ioredis would send the rest of a transaction again without its MULTI.
  const redis = new Redis(url, { autoResendUnfulfilledCommands: false, maxRetriesPerRequest: 0, commandTimeout: 15000 });
  // All tries must end long before the marker expires.
  for (let tries = 0; tries < 30; tries++) {
    try {
      console.log((await transfer(redis, id, from, to, integer(amount))) ? "moved" : "moved before");
      return redis.disconnect();
    } catch (error) {
      if (error instanceof Refusal || (error.name === "ReplyError" && !TRANSIENT.test(error.message))) throw error;
      console.error(`trying again: ${error.message}`);
      await sleep(500);
    }
  }
  throw new Error("no answer; run it again with the same id");
}

main(...process.argv.slice(2));

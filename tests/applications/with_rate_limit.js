// The store of rate-limit-redis on ioredis, with one connection to each port: `with_rate_limit.js PORT PORT`.
//
// Each hit is a script of one key, and each connection has 64 of them in flight.

const assert = require("node:assert/strict");
const { writeFileSync } = require("node:fs");
const Redis = require("ioredis");
const { RedisStore } = require("rate-limit-redis");

const range = (length) => Array.from({ length }, (_, number) => number);
const ascending = (numbers) => [...numbers].sort((one, other) => one - other);
const [USERS, IN_FLIGHT, HOUR] = [20, 64, 3_600_000];
const clients = process.argv.slice(2).map((port) => new Redis(Number(port), "127.0.0.1").on("error", assert.ifError));

async function open(client, prefix, windowMs) {
  const store = new RedisStore({ prefix, sendCommand: (...command) => client.call(...command) });
  await store.init({ windowMs });
  return store;
}

// Resolves to the counts that the hits of each user have got, in the order sent.
async function hit(store, times) {
  const counts = range(USERS).map(() => []);
  const hits = range(USERS * times).values();
  const lane = async () => {
    for (const number of hits) {
      const user = number % USERS;
      counts[user][Math.floor(number / USERS)] = (await store.increment(user)).totalHits;
    }
  };
  await Promise.all(range(IN_FLIGHT).map(lane));
  return counts;
}

async function eachHitCountsOnceAndInOrder() {
  const stores = await Promise.all(clients.map((client) => open(client, "hour:", HOUR)));
  const began = performance.now();
  const [one, other] = await Promise.all(stores.map((store) => hit(store, 100)));
  writeFileSync("figures", `${Math.round((USERS * 200 * 1000) / (performance.now() - began))} hits in a second`);
  for (const user of range(USERS)) {
    for (const counts of [one[user], other[user]]) assert.deepEqual(counts, ascending(counts));
    assert.deepEqual(ascending([...one[user], ...other[user]]), range(201).slice(1));
    const { totalHits, resetTime } = await stores[user % 2].get(user);
    assert.equal(totalHits, 200);
    assert.ok(resetTime > Date.now() && resetTime <= Date.now() + HOUR);
  }
}

// The store loads its script again after NOSCRIPT, and repeats the hit.
async function aLostScriptLosesNoHit() {
  const store = await open(clients[0], "flushed:", HOUR);
  await clients[0].script("FLUSH");
  for (const counts of await hit(store, 10)) assert.deepEqual(ascending(counts), range(11).slice(1));
}

async function aWindowEnds() {
  const [one, other] = await Promise.all(clients.map((client) => open(client, "moment:", 100)));
  assert.equal((await one.increment("user")).totalHits, 1);
  while ((await other.increment("user")).totalHits > 1);
}

eachHitCountsOnceAndInOrder().then(aLostScriptLosesNoHit).then(aWindowEnds).then(() => process.exit(0));

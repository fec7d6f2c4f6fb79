// A web service with 64 requests in flight on one connection: `with_ioredis.js PORT REQUESTS`.
//
// Every tenth request is a rate limiter's script, and the others are GETs.

const Redis = require("ioredis");

const [port, requests] = process.argv.slice(2).map(Number);
const IN_FLIGHT = 64;
const KEYS = 10007;
const LIMIT = "local n = redis.call('INCR', KEYS[1]) if n == 1 then redis.call('PEXPIRE', KEYS[1], 60000) end return n";

const redis = new Redis({ host: "127.0.0.1", port, enableAutoPipelining: true });
redis.defineCommand("limit", { numberOfKeys: 1, lua: LIMIT });
let sent = 0;

async function serve() {
  while (sent < requests) {
    const number = sent++;
    const id = (number * 7919) % KEYS;
    await (number % 10 === 0 ? redis.limit(`rate:${id}`) : redis.get(`page:${id}`));
  }
}

Promise.all(Array.from({ length: IN_FLIGHT }, serve)).then(() => process.exit(0));

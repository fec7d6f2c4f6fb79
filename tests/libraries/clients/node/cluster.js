// The cluster clients of ioredis and node-redis. Arguments: a port, and keys on three shards. Each client adds 3 to each key.
import assert from "node:assert/strict";

import Redis from "ioredis";
import { createCluster } from "redis";

const [port, ...keys] = process.argv.slice(2);
const io = new Redis.Cluster([{ host: "127.0.0.1", port }]);
const node = createCluster({ rootNodes: [{ url: `redis://127.0.0.1:${port}` }], useReplicas: true });
await node.connect();
for (const key of keys) {
  const first = await io.incr(key);
  assert.deepEqual(await io.multi().incr(key).incr(key).exec(), [[null, first + 1], [null, first + 2]]);
  assert.equal(await node.incr(key), first + 3);
  assert.deepEqual(await node.multi().incr(key).incr(key).exec(), [first + 4, first + 5]);
}
let hear;
const heard = new Promise((resolve) => (hear = resolve));
await node.sSubscribe("news", hear);
assert.equal(await io.spublish("news", "hello"), 1);
assert.equal(await heard, "hello");
io.disconnect();
node.destroy();

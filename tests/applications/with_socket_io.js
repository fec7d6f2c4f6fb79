// Socket.IO with two servers behind each port, with the Redis adapter and with the sharded one: `with_socket_io.js PORT PORT`.
//
// An adapter asks PUBSUB NUMSUB how many servers there are, and waits for that many answers. With too low a count it loses servers.

const assert = require("node:assert/strict");
const { once } = require("node:events");
const http = require("node:http");
const { createAdapter, createShardedAdapter } = require("@socket.io/redis-adapter");
const { createClient } = require("redis");
const { Server } = require("socket.io");
const { io: connect } = require("socket.io-client");

const PORTS = process.argv.slice(2).map(Number);
const ROOMS = ["red", "blue"];

// A server with one client in each room.
async function start(port, adapter, name) {
  const pub = createClient({ socket: { host: "127.0.0.1", port } }).on("error", assert.ifError);
  const sub = pub.duplicate().on("error", assert.ifError);
  await Promise.all([pub.connect(), sub.connect()]);
  const listener = http.createServer().listen(0, "127.0.0.1");
  await once(listener, "listening");
  const io = new Server(listener, { adapter: adapter(pub, sub) });
  io.on("connection", (socket) => socket.join(socket.handshake.auth.room));
  io.on("who", (answer) => answer(name));
  const clients = [];
  for (const room of ROOMS) {
    const socket = connect(`http://127.0.0.1:${listener.address().port}`, { auth: { room }, transports: ["websocket"], forceNew: true });
    const heard = [];
    socket.on("news", (text) => heard.push(text)).on("roll", (answer) => answer(socket.id));
    await once(socket, "connect");
    clients.push({ socket, room, heard });
  }
  // The adapter does not tell when it has subscribed.
  await sub.ping();
  return { name, io, pub, sub, clients };
}

async function stop({ io, pub, sub, clients }) {
  clients.forEach(({ socket }) => socket.close());
  await io.close();
  await sub.ping();
  await Promise.all([pub.close(), sub.close()]);
}

async function eachServerFindsAll(servers) {
  const clients = servers.flatMap((server) => server.clients);
  const ids = (room) => clients.filter((client) => !room || client.room === room).map(({ socket }) => socket.id).sort();
  for (const { name, io } of servers) {
    assert.equal(await io.of("/").adapter.serverCount(), servers.length);
    assert.deepEqual((await io.fetchSockets()).map(({ id }) => id).sort(), ids());
    assert.deepEqual((await io.in("red").fetchSockets()).map(({ id }) => id).sort(), ids("red"));
    assert.deepEqual((await io.timeout(20000).emitWithAck("roll")).sort(), ids());
    const others = servers.map((server) => server.name).filter((other) => other !== name);
    assert.deepEqual((await io.serverSideEmitWithAck("who")).sort(), others);
  }
}

async function broadcastsArriveOnce(servers) {
  const clients = servers.flatMap((server) => server.clients);
  const texts = (room) => servers.flatMap(({ name }) => [0, 1, 2, 3, 4].map((number) => `${name} ${room} ${number}`));
  // The sharded adapter has a channel for each room, so the end of one room's messages tells nothing of another's.
  for (const room of ["all", ...ROOMS]) {
    const to = (io) => (room === "all" ? io : io.to(room));
    const members = clients.filter((client) => room === "all" || client.room === room);
    const ends = members.map(({ socket }) => {
      let count = 0;
      return new Promise((resolve) => socket.on(`end ${room}`, () => ++count === servers.length && resolve()));
    });
    for (const { name, io } of servers) {
      texts(room).filter((text) => text.startsWith(name)).forEach((text) => to(io).emit("news", text));
      to(io).emit(`end ${room}`);
    }
    await Promise.all(ends);
  }
  for (const { room, heard } of clients) assert.deepEqual(heard.sort(), [...texts("all"), ...texts(room)].sort());
}

async function main() {
  for (const adapter of [createAdapter, createShardedAdapter]) {
    const servers = [];
    for (const port of [...PORTS, ...PORTS]) servers.push(await start(port, adapter, `server${servers.length}`));
    await eachServerFindsAll(servers);
    await broadcastsArriveOnce(servers);
    // The others must not wait for a server that has left.
    await stop(servers.pop());
    await eachServerFindsAll(servers);
    await Promise.all(servers.map(stop));
  }
}

main().then(() => process.exit(0));
// Node ends by itself when nothing is left to wait for.
process.exitCode = 1;

// Subscribers of ioredis and node-redis, and the client-side cache of node-redis. See listeners.rs for the arguments
// and the output.

import { setTimeout as pause } from "node:timers/promises";
import { Redis } from "ioredis";
import { createClient } from "redis";

const [host, port] = process.argv.slice(2);
const SUBSCRIPTIONS = [
  { kind: "channel", target: "numbers", command: "subscribe", event: "message" },
  { kind: "pattern", target: "numbers*", command: "pSubscribe", event: "pmessage" },
  { kind: "shard", target: "shard-numbers", command: "sSubscribe", event: "smessage" },
];

// Without a listener for errors, node-redis ends the process.
const nodeRedis = (name, options) => createClient({ socket: { host, port }, ...options }).on("error", (error) => console.error(name, error.message));

for (const { kind, target, command, event } of SUBSCRIPTIONS) {
  const report = (library, event) => console.log(`${library}/${kind} ${event}`);

  const io = new Redis({ host, port }).on("ready", () => report("ioredis", "subscribed"));
  io.on(event, (...parts) => report("ioredis", parts.at(-1)));
  await io[command.toLowerCase()](target);

  const client = await nodeRedis(`node-redis/${kind}`).on("ready", () => report("node-redis", "subscribed")).connect();
  await client[command](target, (message) => report("node-redis", message));
}

const cache = await nodeRedis("node-redis/cache", { RESP: 3, clientSideCache: {} }).connect();
for (let last; ; await pause(100)) {
  try {
    const value = await cache.get("round");
    if (value !== last) console.log(`node-redis/cache ${value}`);
    last = value;
  } catch (error) {
    console.error("node-redis/cache", error.message);
  }
}

// cache-manager (NestJS uses it) with @keyv/redis.

import assert from "node:assert/strict";
import { createKeyv } from "@keyv/redis";
import { createCache } from "cache-manager";
import { check, finish, onError, unique, until, url } from "./check.mjs";

const store = createKeyv(url, { namespace: "shop" });
store.on("error", onError);
const cache = createCache({ stores: [store], ttl: 60_000 });

await check("values", async () => {
  const key = unique("value");
  await cache.set(key, { name: "Ann" });
  assert.deepEqual(await cache.get(key), { name: "Ann" });
  assert.ok((await cache.ttl(key)) > Date.now() + 50_000);
  await cache.del(key);
  assert.equal(await cache.get(key), undefined);
});

await check("many values", async () => {
  const entries = Array.from({ length: 50 }, (_, value) => ({ key: unique("many"), value }));
  const keys = entries.map((entry) => entry.key);
  await cache.mset(entries);
  assert.deepEqual(await cache.mget(keys), entries.map((entry) => entry.value));
  await cache.mdel(keys);
  assert.deepEqual(await cache.mget(keys), keys.map(() => undefined));
});

await check("expiry", async () => {
  const key = unique("short");
  await cache.set(key, 1, 200);
  await until(async () => (await cache.get(key)) === undefined);
});

await check("a function is called once", async () => {
  const key = unique("wrapped");
  let calls = 0;
  const load = () => cache.wrap(key, async () => ++calls);
  assert.deepEqual(await Promise.all([load(), load(), load()]), [1, 1, 1]);
  assert.equal(await load(), 1);
});

await check("values are refreshed before they expire", async () => {
  const key = unique("refreshed");
  let calls = 0;
  const load = () => cache.wrap(key, async () => ++calls, { ttl: 2000, refreshThreshold: 1900 });
  await load();
  await until(async () => (await load()) > 1);
});

await check("all keys of a namespace", async () => {
  await cache.set("listed", 1);
  const found = [];
  for await (const [key] of store.iterator()) found.push(key);
  assert.ok(found.includes("listed"), `${found}`);
});

await check("clear keeps other namespaces", async () => {
  const other = createKeyv(url, { namespace: "other" });
  other.on("error", onError);
  await other.set("kept", 1);
  await cache.set("a", 1);
  await cache.clear();
  assert.equal(await cache.get("a"), undefined);
  assert.equal(await other.get("kept"), 1);
});

finish();

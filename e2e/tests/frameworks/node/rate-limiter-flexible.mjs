// rate-limiter-flexible with both of its clients.

import assert from "node:assert/strict";
import { Redis } from "ioredis";
import { BurstyRateLimiter, RateLimiterQueue, RateLimiterRedis } from "rate-limiter-flexible";
import { createClient } from "redis";
import { check, finish, host, onError, port, unique, until, url } from "./check.mjs";

const clients = {
  ioredis: { storeClient: new Redis({ host, port }) },
  redis: { storeClient: await createClient({ url }).on("error", onError).connect(), useRedisPackage: true },
};

async function allowed(limiter, key, points) {
  try {
    return await limiter.consume(key, points);
  } catch (refused) {
    if (refused instanceof Error) throw refused;
    return null;
  }
}

for (const [name, client] of Object.entries(clients)) {
  const limiterFor = (duration) => new RateLimiterRedis({ ...client, keyPrefix: unique("limit"), points: 3, duration });

  await check(`${name}: requests over the limit are refused until its time ends`, async () => {
    const limiter = limiterFor(60);
    assert.equal((await allowed(limiter, "ann")).remainingPoints, 2);
    assert.equal((await allowed(limiter, "ann", 2)).remainingPoints, 0);
    assert.equal(await allowed(limiter, "ann"), null);
    assert.ok(await allowed(limiter, "bob"));
    const brief = limiterFor(1);
    assert.equal(await allowed(brief, "ann", 4), null);
    await until(() => allowed(brief, "ann"));
  });

  await check(`${name}: points are given, taken, set, read and deleted`, async () => {
    const limiter = limiterFor(60);
    await limiter.penalty("eve", 2);
    await limiter.reward("eve", 1);
    assert.equal((await limiter.get("eve")).consumedPoints, 1);
    await limiter.set("eve", 3, 10);
    assert.equal(await allowed(limiter, "eve"), null);
    assert.ok(await limiter.delete("eve"));
    assert.equal(await limiter.get("eve"), null);
  });

  await check(`${name}: a key is blocked`, async () => {
    const strict = new RateLimiterRedis({ ...client, keyPrefix: unique("strict"), points: 1, duration: 30, blockDuration: 60 });
    await allowed(strict, "ann");
    assert.equal(await allowed(strict, "ann"), null);
    assert.ok((await strict.get("ann")).msBeforeNext > 50_000);
  });

  await check(`${name}: bursts`, async () => {
    const slow = new RateLimiterRedis({ ...client, keyPrefix: unique("slow"), points: 1, duration: 60 });
    const burst = new RateLimiterRedis({ ...client, keyPrefix: unique("burst"), points: 2, duration: 60 });
    const bursty = new BurstyRateLimiter(slow, burst);
    const answers = [];
    for (let request = 0; request < 4; request++) answers.push((await allowed(bursty, "ann")) !== null);
    assert.deepEqual(answers, [true, true, true, false]);
  });

  await check(`${name}: a queue waits instead`, async () => {
    const queue = new RateLimiterQueue(new RateLimiterRedis({ ...client, keyPrefix: unique("queue"), points: 2, duration: 1 }));
    const start = Date.now();
    await Promise.all([1, 2, 3].map(() => queue.removeTokens(1, "ann")));
    assert.ok(Date.now() - start > 300);
  });
}

finish();

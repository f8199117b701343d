// redlock, with locks on two resources that share no hash tag.

import assert from "node:assert/strict";
import { Redis } from "ioredis";
import Redlock from "redlock";
import { check, finish, host, pause, port, unique } from "./check.mjs";

const rivals = Array.from({ length: 20 }, () => new Redlock([new Redis({ host, port })], { retryCount: 0 }));
const tryLock = (rival, resources) => rival.acquire(resources, 10_000).catch(() => null);

await check("a lock on two resources has one holder", async () => {
  for (let round = 0; round < 20; round++) {
    const resources = [unique("stock"), unique("payment")];
    const attempts = rivals.map((rival, number) => tryLock(rival, number % 2 ? resources : [...resources].reverse()));
    assert.equal((await Promise.all(attempts)).filter(Boolean).length, 1);
  }
});

await check("a lock is extended and released as a whole", async () => {
  const resources = [unique("stock"), unique("payment")];
  const lock = await (await rivals[0].acquire(resources, 1000)).extend(10_000);
  await pause(1100);
  for (const resource of resources) assert.equal(await tryLock(rivals[1], [resource]), null);
  await lock.release();
  assert.ok(await tryLock(rivals[1], resources));
});

finish();

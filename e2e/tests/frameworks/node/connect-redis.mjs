// Express with connect-redis for its sessions.

import assert from "node:assert/strict";
import { RedisStore } from "connect-redis";
import express from "express";
import session from "express-session";
import { createClient } from "redis";
import { check, finish, onError, unique, url } from "./check.mjs";

const client = await createClient({ url }).on("error", onError).connect();
const store = new RedisStore({ client, prefix: `${unique("session")}:`, ttl: 60 });
const app = express();
app.use(session({ store, secret: "secret", resave: false, saveUninitialized: false }));
app.get("/visit", (request, response) => {
  request.session.visits = (request.session.visits ?? 0) + 1;
  response.send(`${request.session.visits}`);
});
app.get("/renew", (request, response) => request.session.regenerate(() => response.send("")));
app.get("/logout", (request, response) => request.session.destroy(() => response.send("")));
const server = app.listen(0, "127.0.0.1");
await new Promise((resolve) => server.once("listening", resolve));

function browser() {
  let cookie = "";
  return async (path) => {
    const response = await fetch(`http://127.0.0.1:${server.address().port}${path}`, { headers: { cookie } });
    cookie = response.headers.get("set-cookie")?.split(";")[0] ?? cookie;
    return response.text();
  };
}

const call = (name, ...args) =>
  new Promise((resolve, reject) => store[name](...args, (error, result) => (error ? reject(error) : resolve(result))));

await check("a session is kept between requests", async () => {
  const get = browser();
  assert.deepEqual([await get("/visit"), await get("/visit"), await get("/visit")], ["1", "2", "3"]);
  assert.equal(await browser()("/visit"), "1");
});

await check("logout ends a session", async () => {
  const get = browser();
  await get("/visit");
  await get("/logout");
  assert.equal(await get("/visit"), "1");
});

await check("a new session id", async () => {
  const get = browser();
  await get("/visit");
  await get("/renew");
  assert.equal(await get("/visit"), "1");
});

await check("all sessions are listed, counted and removed", async () => {
  for (let visitor = 0; visitor < 3; visitor++) await browser()("/visit");
  assert.ok((await call("length")) >= 3);
  assert.equal((await call("ids")).length, await call("length"));
  assert.equal((await call("all")).length, await call("length"));
  await call("clear");
  assert.equal(await call("length"), 0);
});

finish();

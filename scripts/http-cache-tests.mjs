// Usage: node http-cache-tests.mjs MIZUYA_NODE SUITE_FOLDER
// Runs the suite of https://cache-tests.fyi through a node with default settings, and prints the table of docs/http.md.
// Fails if a required test fails that the page doesn't explain.

import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync, writeFileSync } from "node:fs";
import { createServer } from "node:net";
import { resolve } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";

const START_TIMEOUT_MS = 30_000;
const [program, suite] = process.argv.slice(2).map((path) => resolve(path));
const load = async (file) => (await import(`${suite}/${file}`)).default;

async function freePorts(count) {
  const servers = Array.from({ length: count }, () => createServer().listen(0));
  await Promise.all(servers.map((server) => once(server, "listening")));
  const ports = servers.map((server) => server.address().port);
  await Promise.all(servers.map((server) => once(server.close(), "close")));
  return ports;
}

async function run() {
  const [origin, proxy, redis, status] = await freePorts(4);
  const base = `http://127.0.0.1:${proxy}`;
  const settings = {
    mode: "single",
    bind_addr: `127.0.0.1:${redis}`,
    http_addr: `127.0.0.1:${status}`,
    origins: [{ name: "suite", port: proxy, url: `http://127.0.0.1:${origin}` }],
  };
  writeFileSync(`${suite}/mizuya.yaml`, JSON.stringify(settings));
  const env = { ...process.env };
  for (const [name, value] of Object.entries({ protocol: "http", port: origin, base, id: "", pidfile: "server.pid" })) {
    env[`npm_package_config_${name}`] = value;
  }
  const options = { cwd: suite, env, stdio: ["ignore", "ignore", "inherit"] };
  const children = [spawn("node", ["server/server.mjs"], options), spawn(program, ["--config=mizuya.yaml"], options)];
  process.on("exit", () => children.forEach((child) => child.kill("SIGKILL")));
  const deadline = Date.now() + START_TIMEOUT_MS;
  while (!(await fetch(`${base}/index.html`).catch(() => null))?.ok) {
    if (Date.now() > deadline) throw new Error(`${base} does not serve the suite`);
    await sleep(100);
  }
  const results = execFileSync("node", ["--no-warnings", "cli.mjs"], { cwd: suite, env });
  writeFileSync(`${suite}/results/mizuya.json`, results);
  return JSON.parse(results);
}

// The index leaves out the tests of Surrogate-Control, which is not a part of HTTP.
const tests = (await load("tests/index.mjs")).flatMap((group) => group.tests).filter((test) => !test.browser_only);
const ofKind = (kind) => tests.filter((test) => (test.kind ?? "required") === kind);
// As on the suite's site, a test counts only if the tests that it depends on pass too.
const passes = (results, id) =>
  results[id] === true && (tests.find((test) => test.id === id).depends_on ?? []).every((id) => passes(results, id));
const score = (results, kind) => ofKind(kind).filter((test) => passes(results, test.id)).length;
const row = (name, results) => `| ${name} | ${score(results, "required")} | ${score(results, "optimal")} |`;

const results = await run();
const published = (await load("results/index.mjs")).filter((cache) => cache.type === "rev-proxy");
const table = [
  `| cache | required, of ${ofKind("required").length} | optimal, of ${ofKind("optimal").length} |`,
  "|---|---|---|",
  row("Mizuya", results),
  ...published.map(({ name, version, file }) =>
    row(`${name} ${version.split(/[-+]/)[0]}`, JSON.parse(readFileSync(`${suite}/results/${file}`))),
  ),
].join("\n");

const failed = (kind) => ofKind(kind).map((test) => test.id).filter((id) => !passes(results, id));
for (const kind of ["required", "optimal"]) {
  failed(kind).forEach((id) => console.log(`${kind} ${id}: ${results[id]?.[1] ?? "depends on a test that fails"}`));
}
console.log(`\n${table}`);

const page = readFileSync(new URL("../docs/http.md", import.meta.url), "utf8");
const unexplained = failed("required").filter((id) => !page.includes(`\`${id}\``));
unexplained.forEach((id) => console.error(`${id} fails, and docs/http.md gives no reason`));
process.exit(unexplained.length === 0 ? 0 : 1);

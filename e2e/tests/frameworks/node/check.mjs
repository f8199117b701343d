// What all programs share: they get HOST and PORT, and a check that fails doesn't stop the others.

export const [host, port] = process.argv.slice(2);
export const url = `redis://${host}:${port}`;
const counts = { passed: 0, failed: 0, repeated: 0 };
let closedConnections = 0;

/** The listener for errors of node-redis. Without one, the process ends when a pod closes the connection. */
export function onError(error) {
  if (/Socket closed unexpectedly|ECONNRESET|EPIPE/.test(error.message)) closedConnections++;
  else console.error(error);
}

export async function check(name, run) {
  const closedBefore = closedConnections;
  try {
    await run().catch((error) => {
      if (closedConnections === closedBefore) throw error;
      // node-redis doesn't repeat a command that it sent before it noticed the end of the connection. Applications have
      // to.
      counts.repeated++;
      return run();
    });
    counts.passed++;
  } catch (error) {
    counts.failed++;
    console.log(`failed: ${name}: ${error.stack ?? JSON.stringify(error)}`);
  }
}

/** Waits for what happens by itself, such as the end of a time to live. */
export async function until(condition) {
  const end = Date.now() + 5000;
  while (!(await condition())) {
    if (Date.now() > end) throw new Error("not within 5 s");
    await pause(50);
  }
}

export const pause = (milliseconds) => new Promise((resolve) => setTimeout(resolve, milliseconds));
export const unique = (name) => `${name}-${Math.random().toString(36).slice(2, 10)}`;

export function finish() {
  const repeated = counts.repeated ? `, ${counts.repeated} repeated after a closed connection` : "";
  console.log(`${counts.passed} passed, ${counts.failed} failed${repeated}`);
  process.exit(counts.failed > 0 ? 1 : 0);
}

// Polls `_stats`. rates.js, health.js and sizing.js compute without touching the page; view.js and charts.js show the
// results.

import { timeOfDay } from "./format.js";
import { RateWindow } from "./rates.js";
import { showStale, showStats } from "./view.js";

const POLL_INTERVAL_MS = 1000;
const REQUEST_TIMEOUT_MS = 4000;

const rates = new RateWindow();
const pauseButton = document.getElementById("pause");
let isPaused = false;
let lastAnswerMs = null;

async function fetchStats() {
  const response = await fetch("_stats", { cache: "no-store", signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) });
  if (!response.ok) throw new Error(`HTTP status ${response.status}`);
  return response.json();
}

function showFailure(error) {
  const causes = { TimeoutError: "timeout", TypeError: "connection failed", SyntaxError: "the reply is not JSON" };
  const age = lastAnswerMs === null ? "" : ` The numbers below are from ${timeOfDay(lastAnswerMs)}.`;
  const detail = `Retrying (${causes[error.name] ?? error.message}).${age} If the pod was replaced, restart kubectl port-forward.`;
  showStale({ level: "critical", title: "This node does not answer", detail });
}

async function poll() {
  const { stats, error } = await fetchStats().then((stats) => ({ stats }), (error) => ({ error }));
  if (isPaused) return;
  if (error !== undefined) {
    rates.clear();
    showFailure(error);
    return;
  }
  lastAnswerMs = Date.now();
  rates.add(stats, lastAnswerMs);
  showStats(stats, rates, lastAnswerMs);
}

pauseButton.addEventListener("click", () => {
  isPaused = !isPaused;
  pauseButton.textContent = isPaused ? "Resume" : "Pause";
  document.body.classList.toggle("paused", isPaused);
  rates.clear();
});

// One request at a time, so that a slow node gets no backlog and replies can't overtake each other.
for (;;) {
  if (!isPaused) {
    await poll().catch((error) => {
      console.error(error);
      showStale({ level: "unknown", title: "Reload this page", detail: "The page can't show the node's reply. The node may have been updated." });
    });
  }
  await new Promise((resolve) => setTimeout(resolve, POLL_INTERVAL_MS));
}

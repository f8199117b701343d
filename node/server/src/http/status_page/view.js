// Shows a reading of `_stats` in the elements of index.html.

import { CurveChart, Metric, percentTick } from "./charts.js";
import { setFields, setRows, setText } from "./dom.js";
import * as format from "./format.js";
import { healthVerdict, isLost, stateLabel, stateLevel } from "./health.js";
import { isReporting, sum } from "./rates.js";
import { Curve, budget, sizeVerdict } from "./sizing.js";

const byId = (id) => document.getElementById(id);
const compareNames = new Intl.Collator("en", { numeric: true }).compare;
const rateChart = { format: format.rate, formatTick: format.short, minTop: 10 };
const metrics = {
  commands: new Metric(byId("commands"), { ...rateChart, color: "blue" }),
  hitRatio: new Metric(byId("hit-ratio"), {
    color: "green",
    format: (share) => (share === null ? format.UNKNOWN : `${(100 * share).toFixed(1)} %`),
    formatTick: percentTick,
    minTop: 1,
  }),
  evictions: new Metric(byId("evictions"), { ...rateChart, color: "orange" }),
  latency: new Metric(byId("latency"), { color: "violet", format: format.latency, formatTick: format.latency, minTop: 10 }),
};
const curveChart = new CurveChart(byId("curve"));

export function showStats(stats, rates, unixMs) {
  const shorten = format.nameShortener(stats);
  const members = stats.members.toSorted((a, b) => compareNames(a.name, b.name));
  document.body.classList.remove("stale");
  setText(byId("node-name"), shorten(stats.member));
  setText(byId("node-facts"), `version ${stats.version} · mode ${stats.mode}`);
  showHealth(healthVerdict(stats));
  showVerdict(byId("size"), sizeVerdict(stats));
  showProblems(stats.problems, shorten);
  showMetrics(stats, rates, unixMs);
  curveChart.show(Curve.of(stats));
  showPartitions(stats, members, shorten);
  showMembers(stats, members, rates, shorten);
  showCompression(stats.compression);
}

/** Greys out the last reading, and says why in place of the health. */
export function showStale(verdict) {
  document.body.classList.add("stale");
  showHealth(verdict);
}

function showHealth(verdict) {
  showVerdict(byId("health"), verdict);
  document.title = [verdict.title, byId("node-name").textContent, "Mizuya"].filter(Boolean).join(" · ");
}

function showVerdict(card, { level, title, detail }) {
  card.dataset.level = level;
  setFields(card, { value: title, detail });
}

function showProblems(problems, shorten) {
  byId("problems").hidden = problems.length === 0;
  setRows(byId("problems").querySelector("ul"), "problem-row", problems, (row, { code, subject, message }) => {
    setFields(row, { code, subject: shorten(subject), message });
  });
}

function showMetrics(stats, rates, unixMs) {
  const connections = sum(stats.members.filter(isReporting).map((member) => member.connections));
  const ofCache = (counter) => format.rate(rates.ofCache(counter));
  const errors = rates.errors();
  const errorText = errors.length === 0 ? "no errors" : `errors ${format.rate(sum(errors.map((it) => it.rate)))}, mostly ${errors[0].code}`;
  const median = rates.latency(0.5);
  const hitRatio = rates.hitRatio();
  metrics.commands.add({ unixMs, value: rates.ofCache("commands"), detail: format.counted(connections, "connection") });
  metrics.hitRatio.add({ unixMs, value: hitRatio, detail: hitRatio === null ? "no reads" : `misses ${ofCache("misses")}` });
  metrics.evictions.add({ unixMs, value: rates.ofCache("evictions"), detail: `expirations ${ofCache("expirations")}` });
  metrics.latency.add({
    unixMs,
    value: rates.latency(0.99),
    detail: `${median === null ? "no commands on keys" : `p50 ${format.latency(median)}`} · ${errorText}`,
  });
}

/**
 * Draws a strip for each member, with a column for each partition. Partitions with the same owners are side by side.
 */
function showPartitions(stats, members, shorten) {
  const { partitions } = stats.topology;
  const held = new Map(members.map((member) => [member.name, { primary: [], replica: [], syncing: [] }]));
  const owners = ({ inSync, syncing }) => [...inSync, "", ...syncing].join(" ");
  const columns = partitions.toSorted((a, b) => compareNames(owners(a), owners(b)));
  for (const [column, { inSync, syncing }] of columns.entries()) {
    inSync.forEach((name, index) => held.get(name)?.[index === 0 ? "primary" : "replica"].push(column));
    syncing.forEach((name) => held.get(name)?.syncing.push(column));
  }
  const exceptions = [
    stats.partitionsUnavailable > 0 && `${stats.partitionsUnavailable} unavailable`,
    stats.partitionsUnderReplicated > 0 && `${stats.partitionsUnderReplicated} under-replicated`,
    stats.partitionsMoving > 0 && `${stats.partitionsMoving} moving`,
  ].filter(Boolean);
  const summary = `${format.count(partitions.length)} partitions, ${exceptions.join(", ") || "all in place"}`;
  setFields(byId("partitions"), { scope: partitions.length === 0 ? "not assigned yet" : summary });
  setRows(byId("partitions").querySelector(".placement"), "placement-row", members, (row, member) => {
    const roles = held.get(member.name);
    const incoming = roles.syncing.length > 0 ? ` · ${roles.syncing.length} being copied` : "";
    setFields(row, { name: shorten(member.name), counts: `${roles.primary.length} primary · ${roles.replica.length} replica${incoming}` });
    row.classList.toggle("lost", isLost(member));
    row.querySelector("svg").setAttribute("viewBox", `0 0 ${Math.max(1, partitions.length)} 1`);
    for (const [role, ownColumns] of Object.entries(roles)) {
      row.querySelector(`.${role}`).setAttribute("d", ownColumns.map((column) => `M${column} 0h1v1h-1z`).join(""));
    }
  });
}

function showMembers(stats, members, rates, shorten) {
  byId("members").hidden = members.length === 0;
  const reachable = members.filter((member) => member.reachable).length;
  setFields(byId("members"), { scope: `${reachable} of ${members.length} reachable, quorum ${stats.memberQuorum}` });
  setRows(byId("members").querySelector("tbody"), "member-row", members, (row, member) => {
    const current = (text) => (isReporting(member) ? text : format.UNKNOWN);
    const notes = [member.zone, member.name === stats.member && "this node", member.name === stats.coordinator && "coordinator"];
    const cpuMs = rates.ofMember(member.name, "cpuMs");
    setFields(row, {
      name: shorten(member.name),
      notes: notes.filter(Boolean).join(" · "),
      state: stateLabel(member),
      bytes: current(format.memory(member.bytes, budget(member))),
      keys: current(format.count(member.keys)),
      commands: current(format.rate(rates.ofMember(member.name, "commands"))),
      cpu: current(cpuMs === null ? format.UNKNOWN : (cpuMs / 1000).toFixed(2)),
      connections: current(format.count(member.connections)),
      lag: current(`${format.count(member.replicationLagMs)} ms`),
    });
    row.querySelector(".state").dataset.level = stateLevel(member);
    row.querySelector(".bar span").style.width = `${isReporting(member) ? (100 * member.bytes) / budget(member) : 0}%`;
  });
}

function showCompression(rules) {
  byId("compression").hidden = rules.length === 0;
  setRows(byId("compression").querySelector("tbody"), "compression-row", rules, (row, { prefix, bytes, savedBytes }) => {
    setFields(row, {
      name: prefix || "all keys",
      ratio: bytes === 0 ? format.UNKNOWN : (1 + savedBytes / bytes).toFixed(1),
      bytes: format.memory(bytes, bytes + savedBytes),
    });
  });
}

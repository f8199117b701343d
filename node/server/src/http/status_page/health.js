// Computes the cache's health verdict, which has a `level` for its colour, a `title` and a `detail`.

import { count, counted, duration, memory, nameShortener, sentence } from "./format.js";
import { isReporting, sum } from "./rates.js";

/** More names than this are only counted. */
const MAX_NAMES = 3;

/** The worst finding decides. */
export function healthVerdict(stats) {
  const verdict = (level, title, ...clauses) => ({ level, title, detail: clauses.filter(Boolean).map(sentence).join(" ") });
  const lost = stats.members.filter(isLost);
  const lostClause = lost.length > 0 && `${subject(stats, lost)} unreachable`;
  const underReplicatedClause = stats.partitionsUnderReplicated > 0 && `copies of ${counted(stats.partitionsUnderReplicated, "partition")} are missing`;
  const unavailableClause = stats.partitionsUnavailable > 0 && `no node serves ${counted(stats.partitionsUnavailable, "partition")}`;
  const movingClause = stats.partitionsMoving > 0 && (stats.transfer ? progress(stats.transfer) : `${counted(stats.partitionsMoving, "partition")} left to move`);
  const changing = stats.members.filter((member) => ["joining", "leaving", "away"].includes(member.state));
  const changeClauses = [...new Set(changing.map(stateLabel))].map((label) => {
    const members = changing.filter((member) => stateLabel(member) === label);
    return `${subject(stats, members)} ${label}`;
  });

  if (!stats.ready) return verdict("critical", "This node is not ready", stats.notReadyBecause, lostClause);
  if (unavailableClause) return verdict("critical", "Some keys are unavailable", unavailableClause, lostClause);
  if (lostClause) return verdict("warning", "Degraded", lostClause, underReplicatedClause, "all partitions are served");
  if (stats.problems.length > 0) {
    return verdict("warning", "Needs attention", `this node reports ${counted(stats.problems.length, "problem")}`, underReplicatedClause);
  }
  // During a planned change, missing copies are expected.
  if (underReplicatedClause && changing.length === 0) return verdict("warning", "Degraded", underReplicatedClause, "all partitions are served");
  if (changing.length > 0 || movingClause) return verdict("busy", "Rebalancing", ...changeClauses, movingClause, underReplicatedClause);
  return verdict("good", "Healthy", contents(stats));
}

/** A member that has left for a restart is expected to be unreachable. */
export const isLost = (member) => member.state === "down" || (!member.reachable && member.state !== "away");

export function stateLabel(member) {
  if (isLost(member)) return member.state === "down" ? "down" : "unreachable";
  return member.state === "away" ? "restarting" : member.state;
}

export function stateLevel(member) {
  if (isLost(member)) return "critical";
  return member.state === "active" ? "good" : "busy";
}

function subject(stats, members) {
  if (members.length > MAX_NAMES) return `${members.length} nodes are`;
  const names = new Intl.ListFormat("en").format(members.map((member) => member.name).map(nameShortener(stats)));
  return members.length === 1 ? `node ${names} is` : `nodes ${names} are`;
}

function contents(stats) {
  const nodes = stats.members.length;
  const keys = sum(stats.members.filter(isReporting).map((member) => member.keys));
  const copies = Math.min(stats.factor, nodes);
  if (keys === 0) return `${counted(nodes, "node")} ${nodes === 1 ? "is" : "are"} ready. The cache is empty`;
  const redundancy = copies > 1 ? `with ${count(copies)} copies of each` : "without replicas";
  return `${counted(nodes, "node")} ${nodes === 1 ? "serves" : "serve"} ${counted(keys, "key")}, ${redundancy}`;
}

function progress({ bytesMoved, bytesLeft, secondsLeft }) {
  const time = secondsLeft ? `, about ${duration(secondsLeft * 1000)} left` : "";
  return `moved ${memory(bytesMoved, bytesMoved + bytesLeft)}${time}`;
}

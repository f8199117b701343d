// Turns the counters of consecutive readings of `_stats` into rates.

/** Other members' counters arrive with their heartbeats, so the difference between two readings alone would jitter. */
const WINDOW_MS = 10_000;
const MEMBER_COUNTERS = ["commands", "hits", "misses", "evictions", "expirations", "cpuMs"];

/** Whether a member's numbers are current. Before its first heartbeat they are all 0. */
export const isReporting = (member) => member.reachable && member.maxBytes > 0;

export class RateWindow {
  #previous = null;
  /** The counters' increases between consecutive readings, oldest first. */
  #steps = [];

  /** Call it when readings were missed: no rate may span the gap. */
  clear() {
    this.#previous = null;
    this.#steps = [];
  }

  add(stats, unixMs) {
    if (this.#previous !== null && unixMs <= this.#previous.unixMs) this.clear();
    const reading = { unixMs, members: memberCounters(stats), traffic: trafficCounters(stats) };
    if (this.#previous !== null) this.#steps.push(step(this.#previous, reading));
    this.#steps = this.#steps.filter((step) => step.unixMs > unixMs - WINDOW_MS);
    this.#previous = reading;
  }

  /** A counter of one member, per second. Null until two readings in a row have the member. */
  ofMember(name, counter) {
    const steps = this.#steps.filter((step) => step.members.has(name));
    return perSecond(steps, (step) => step.members.get(name)[counter]);
  }

  /** A counter of all members that report now, per second. */
  ofCache(counter) {
    const names = [...(this.#previous?.members.keys() ?? [])];
    const rates = names.map((name) => this.ofMember(name, counter)).filter((rate) => rate !== null);
    return rates.length === 0 ? null : sum(rates);
  }

  hitRatio() {
    const reads = this.ofCache("hits") + this.ofCache("misses");
    return reads > 0 ? this.ofCache("hits") / reads : null;
  }

  /** A quantile in microseconds, interpolated within its bucket like `Histogram::quantile`. */
  latency(share) {
    const buckets = addBuckets(this.#trafficSteps().map((step) => step.traffic.buckets));
    let rank = share * sum(buckets);
    for (const [bucket, count] of buckets.entries()) {
      if (count > 0 && rank <= count) {
        const upper = 2 ** bucket;
        const lower = bucket === 0 ? 0 : upper / 2;
        return lower + ((upper - lower) * rank) / count;
      }
      rank -= count;
    }
    return null;
  }

  /** Error replies per second by their code, the most frequent first. */
  errors() {
    const steps = this.#trafficSteps();
    const codes = new Set(steps.flatMap((step) => Object.keys(step.traffic.errors)));
    const rates = [...codes].map((code) => ({ code, rate: perSecond(steps, (step) => step.traffic.errors[code] ?? 0) }));
    return rates.filter((error) => error.rate > 0).sort((a, b) => b.rate - a.rate);
  }

  #trafficSteps() {
    return this.#steps.filter((step) => step.traffic?.member === this.#previous.traffic.member);
  }
}

export const sum = (values) => values.reduce((total, value) => total + value, 0);

function perSecond(steps, gain) {
  return steps.length === 0 ? null : sum(steps.map(gain)) / sum(steps.map((step) => step.seconds));
}

function memberCounters(stats) {
  return new Map(stats.members.filter(isReporting).map((member) => [member.name, member]));
}

function trafficCounters(stats) {
  const onKeys = stats.traffic.commands.filter((command) => command.group !== "other");
  const histograms = onKeys.flatMap((command) => [command.local, command.forwarded]);
  const buckets = addBuckets(histograms.map((histogram) => histogram?.counts ?? []));
  return { member: stats.member, buckets, errors: stats.traffic.errors };
}

function addBuckets(histograms) {
  const length = Math.max(0, ...histograms.map((counts) => counts.length));
  return Array.from({ length }, (_, bucket) => sum(histograms.map((counts) => counts[bucket] ?? 0)));
}

/** Leaves out members that have restarted between the readings, which a counter that fell reveals. */
function step(before, after) {
  const members = new Map();
  for (const [name, member] of after.members) {
    const earlier = before.members.get(name);
    if (earlier === undefined) continue;
    const gains = MEMBER_COUNTERS.map((counter) => [counter, member[counter] - earlier[counter]]);
    if (gains.every(([, gain]) => gain >= 0)) members.set(name, Object.fromEntries(gains));
  }
  const seconds = (after.unixMs - before.unixMs) / 1000;
  return { unixMs: after.unixMs, seconds, members, traffic: trafficGain(before.traffic, after.traffic) };
}

/** Null if the node has restarted, or if a load balancer has sent the two requests to different nodes. */
function trafficGain(before, after) {
  const hasRestarted = before.buckets.some((count, bucket) => count > (after.buckets[bucket] ?? 0));
  if (before.member !== after.member || hasRestarted) return null;
  const buckets = after.buckets.map((count, bucket) => count - (before.buckets[bucket] ?? 0));
  const errors = Object.entries(after.errors).map(([code, count]) => [code, Math.max(0, count - (before.errors[code] ?? 0))]);
  return { member: after.member, buckets, errors: Object.fromEntries(errors) };
}

// Answers "is the cache large enough?" by the rules and in the words of operator/controller/src/logic/autoscale. A node doesn't
// know `spec.sizing` and `spec.autoscaling`, so these are the operator's defaults. Change both places together.

import { counted, percent, sentence } from "./format.js";
import { isReporting, sum } from "./rates.js";

/** A size may cause this share more misses than the best size, plus `TOLERANCE` as a share of the reads. */
const EXTRA_MISSES = 0.1;
const TOLERANCE = 0.001;
/** Shares of the memory. */
const NODE_FULL = 0.95;
const FULL = 0.9;
const FILLING = 0.8;
/** An idle cache closes no windows, and its old ones say nothing about now. */
const MAX_AGE_MS = 3_600_000;

/** The miss-ratio curve, with a point for each whole number of nodes. */
export class Curve {
  /** Null if `window`, the field `sizing` of `_stats`, has no recent reads. */
  static of(window) {
    const isUsable = window?.reads > 0 && window.ageMs <= MAX_AGE_MS && window.curve.some((point) => point.nodes === window.nodes);
    return isUsable ? new Curve(window) : null;
  }

  constructor(window) {
    this.window = window;
    this.nodes = window.nodes;
    this.smallest = window.curve[0].nodes;
    this.largest = window.curve.at(-1).nodes;
    this.sizes = Array.from({ length: this.largest - this.smallest + 1 }, (_, index) => this.smallest + index);
  }

  missRatio(nodes) {
    return this.#interpolate(nodes, "misses") / this.window.reads;
  }

  /** The size that the autoscaler would grow to next. Null if more memory would hardly help. */
  nextSize() {
    const candidates = this.sizes.filter((nodes) => nodes >= this.nodes);
    const best = candidates.reduce((best, nodes) => (this.missRatio(nodes) < this.missRatio(best) ? nodes : best));
    const limit = this.missRatio(best) * (1 + EXTRA_MISSES) + TOLERANCE;
    const deviation = Math.sqrt(this.#interpolate(best, "variance")) / this.window.reads;
    if (this.missRatio(this.nodes) - 2 * deviation <= limit) return null;
    const sufficient = candidates.find((nodes) => this.missRatio(nodes) <= limit);
    return Math.min(sufficient, Math.ceil(1.5 * this.nodes));
  }

  compare(nodes) {
    const present = percent(this.missRatio(this.nodes));
    if (nodes === this.nodes) return `with the present ${counted(nodes, "node")} ${present} of reads miss`;
    return `with ${counted(nodes, "node")} ${percent(this.missRatio(nodes))} of reads would miss instead of ${present}`;
  }

  /** The first size from `nextSize` on that clearly misses less, or else a neighbour of the present size. */
  suggestedSize() {
    const next = this.nextSize();
    if (next === null) return this.nodes > this.smallest ? this.nodes - 1 : Math.min(this.largest, this.nodes + 1);
    const helps = (nodes) => this.missRatio(nodes) * (1 + EXTRA_MISSES) < this.missRatio(this.nodes);
    return this.sizes.find((nodes) => nodes >= next && helps(nodes)) ?? next;
  }

  #interpolate(nodes, field) {
    const above = this.window.curve.find((point) => point.nodes >= nodes);
    const below = this.window.curve.findLast((point) => point.nodes <= nodes);
    const part = (nodes - below.nodes) / Math.max(1, above.nodes - below.nodes);
    return Math.round(below[field] + (above[field] - below[field]) * part);
  }
}

/** The current memory budget for entries: less than `maxBytes` while the process is near its memory limit. */
export const budget = (member) => member.budgetBytes || member.maxBytes;

export function sizeVerdict(stats) {
  const verdict = (level, title, detail) => ({ level, title, detail: sentence(detail) });
  const fills = stats.members.filter(isReporting).map((member) => member.bytes / budget(member));
  const fill = sum(fills) / Math.max(1, fills.length);
  const fullNodes = fills.filter((fill) => fill >= NODE_FULL).length;
  const usage = `${Math.round(100 * Math.min(1, fill))} %`;
  const curve = Curve.of(stats.sizing);

  if (curve === null) return verdict("unknown", "Not known yet", `the estimate needs five minutes of reads. ${usage} of the memory is in use`);
  if (fullNodes > 0 && fill < FILLING) {
    const cause = `${fullNodes} of ${fills.length} nodes are full and the others are not, because keys share a hash tag or are very large`;
    return verdict("warning", "Unevenly filled", `${cause}. More nodes won't help; raise the memory of each`);
  }
  if (curve.nextSize() === null) {
    const misses = percent(curve.missRatio(curve.nodes));
    if (!stats.isSizingSettled && (fullNodes > 0 || fill >= FULL)) {
      const detail = `${misses} of reads miss, and the estimate for more memory has not settled`;
      return verdict("unknown", "Not known yet", detail);
    }
    return verdict("good", "Large enough", `${misses} of reads miss, and more memory would hardly help: these keys are new or have expired`);
  }
  if (fill < FULL) return verdict("busy", "Warming up", `waiting for ${counted(curve.nodes, "node")} to fill up (${usage} used)`);
  return verdict("warning", "More memory would help", curve.compare(curve.suggestedSize()));
}

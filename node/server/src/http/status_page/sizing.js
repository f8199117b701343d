// Shows the node's answer to "is the cache large enough?", and interpolates the miss-ratio curve for its chart.

import { counted, percent, sentence } from "./format.js";

/** The miss-ratio curve, with a point for each whole number of nodes. */
export class Curve {
  /** Null if `_stats` has no recent reads. */
  static of({ sizing, size }) {
    return size.verdict === "tooFewReads" ? null : new Curve(sizing, size.suggestedNodes);
  }

  constructor(window, suggestedNodes) {
    this.window = window;
    this.nodes = window.nodes;
    this.smallest = window.curve[0].nodes;
    this.largest = window.curve.at(-1).nodes;
    this.sizes = Array.from({ length: this.largest - this.smallest + 1 }, (_, index) => this.smallest + index);
    this.suggestedSize = suggestedNodes ?? (this.nodes > this.smallest ? this.nodes - 1 : Math.min(this.largest, this.nodes + 1));
  }

  missRatio(nodes) {
    const above = this.window.curve.find((point) => point.nodes >= nodes);
    const below = this.window.curve.findLast((point) => point.nodes <= nodes);
    const part = (nodes - below.nodes) / Math.max(1, above.nodes - below.nodes);
    return Math.round(below.misses + (above.misses - below.misses) * part) / this.window.reads;
  }

  compare(nodes) {
    const present = percent(this.missRatio(this.nodes));
    if (nodes === this.nodes) return `with the present ${counted(nodes, "node")} ${present} of reads miss`;
    return `with ${counted(nodes, "node")} ${percent(this.missRatio(nodes))} of reads would miss instead of ${present}`;
  }
}

/** The current memory budget for entries: less than `maxBytes` while the process is near its memory limit. */
export const budget = (member) => member.budgetBytes || member.maxBytes;

const VERDICTS = {
  tooFewReads: { level: "unknown", title: "Not known yet" },
  uneven: { level: "warning", title: "Unevenly filled" },
  unsettled: { level: "unknown", title: "Not known yet" },
  largeEnough: { level: "good", title: "Large enough" },
  warmingUp: { level: "busy", title: "Warming up" },
  tooSmall: { level: "warning", title: "More memory would help" },
};

export const sizeVerdict = ({ size }) => ({ ...VERDICTS[size.verdict], detail: sentence(size.message) });

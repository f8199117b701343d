// The only module that uses uPlot.

import { setFields, setText } from "./dom.js";
import { counted, duration, percent, sentence, timeOfDay } from "./format.js";

/** A time chart starts with the shortest span and widens as its history grows. */
const MIN_SPAN_MS = 30_000;
const MAX_SPAN_MS = 600_000;
/** Points that Page Up and Page Down skip. */
const PAGE_STEP = 10;

const cssColor = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();

function axis(options) {
  return {
    font: `11px ${getComputedStyle(document.body).fontFamily}`,
    stroke: () => cssColor("muted"),
    grid: { stroke: () => cssColor("track"), width: 1 },
    ticks: { show: false },
    gap: 4,
    ...options,
  };
}

/** Colours are functions, so that a redraw follows the colour scheme. */
function area(color) {
  return { stroke: () => cssColor(color), fill: () => `${cssColor(color)}1f`, width: 2, points: { show: false } };
}

/** Rounds up to a round number whose half is also round, for the axis ticks. */
function roundUp(value) {
  const magnitude = 10 ** Math.floor(Math.log10(value));
  return magnitude * [1, 2, 3, 4, 6, 8, 10].find((factor) => factor * magnitude >= value);
}

function createPlot(container, options) {
  const size = () => ({ width: container.clientWidth, height: container.clientHeight });
  const plot = new uPlot({ ...size(), legend: { show: false }, ...options }, [[], []], container);
  new ResizeObserver(() => container.clientWidth > 0 && plot.setSize(size())).observe(container);
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => plot.redraw(false, true));
  return plot;
}

/** A card with a current value and its history. Mouse and arrow keys select an earlier value. */
export class Metric {
  #card;
  #format;
  #plot;
  /** `{ unixMs, value, detail }`, the oldest first. */
  #points = [];
  /** The point that the keyboard has selected. */
  #selected = null;

  /** The y axis reaches at least `minTop`. */
  constructor(card, { color, format, formatTick, minTop }) {
    this.#card = card;
    this.#format = format;
    const container = card.querySelector(".chart");
    const age = (unixMs) => (this.#points.at(-1)?.unixMs ?? unixMs) - unixMs;
    this.#plot = createPlot(container, {
      padding: [8, 12, 0, 0],
      scales: {
        x: { time: false, range: (_, min, max) => [Math.min(min, max - MIN_SPAN_MS), max] },
        y: { range: (_, min, max) => [0, roundUp(Math.max(max, minTop))] },
      },
      axes: [
        axis({
          size: 20,
          grid: { show: false },
          splits: (_, index, min, max) => [min, max],
          values: (_, [oldest]) => [`−${duration(age(oldest))}`, "now"],
        }),
        axis({
          size: 46,
          splits: (_, index, min, max) => [0, max / 2, max],
          values: (_, [, middle, top]) => ["", formatTick(middle), formatTick(top)],
        }),
      ],
      series: [{}, area(color)],
      cursor: { y: false, drag: { x: false, setScale: false } },
      hooks: { setCursor: [() => this.#showValue()] },
    });
    container.addEventListener("keydown", (event) => this.#onKey(event));
    container.addEventListener("blur", () => this.#select(null));
  }

  /** A `value` of null leaves a gap. */
  add(point) {
    const isKept = (old) => old.unixMs > point.unixMs - MAX_SPAN_MS && old.unixMs < point.unixMs;
    this.#points = [...this.#points.filter(isKept), point];
    this.#plot.batch(() => this.#plot.setData([this.#points.map((it) => it.unixMs), this.#points.map((it) => it.value)]));
    if (this.#selected !== null) this.#select(this.#points.includes(this.#selected) ? this.#selected : null);
    this.#showValue();
  }

  #onKey(event) {
    const last = this.#points.length - 1;
    const index = this.#selected === null ? last : this.#points.indexOf(this.#selected);
    const targets = { ArrowLeft: index - 1, ArrowRight: index + 1, PageUp: index - PAGE_STEP, PageDown: index + PAGE_STEP, Home: 0, End: last };
    if (event.key === "Escape") this.#select(null);
    if (!Object.hasOwn(targets, event.key) || last < 0 || event.altKey || event.metaKey) return;
    event.preventDefault();
    const point = this.#points[Math.max(0, Math.min(last, targets[event.key]))];
    this.#select(point);
    setText(document.getElementById("announcement"), `${this.#format(point.value)} at ${timeOfDay(point.unixMs)}`);
  }

  #select(point) {
    this.#selected = point;
    this.#plot.setCursor({ left: point === null ? -10 : Math.max(0, this.#plot.valToPos(point.unixMs, "x")), top: 0 });
  }

  #showValue() {
    const earlier = this.#selected ?? this.#points[this.#plot?.cursor.idx];
    const point = earlier ?? this.#points.at(-1);
    if (point === undefined) return;
    setFields(this.#card, { value: this.#format(point.value), detail: earlier ? `at ${timeOfDay(point.unixMs)}` : point.detail });
  }
}

/** The miss-ratio curve, with markers for the present size and for the size that the slider selects. */
export class CurveChart {
  #card;
  #slider;
  #plot;
  #presentMarker;
  #chosenMarker;
  #curve = null;
  /** Null until the user moves the slider. */
  #chosen = null;

  constructor(card) {
    this.#card = card;
    this.#slider = card.querySelector("input");
    this.#slider.addEventListener("input", () => {
      this.#chosen = this.#slider.valueAsNumber;
      this.#showChoice();
    });
  }

  show(curve) {
    this.#curve = curve;
    this.#card.querySelector(".placeholder").hidden = curve !== null;
    this.#card.querySelector(".content").hidden = curve === null;
    setFields(this.#card, { scope: curve === null ? "" : `estimated from ${duration(curve.window.durationMs)} of reads` });
    if (curve === null) return;
    // uPlot needs a container that is visible.
    if (this.#plot === undefined) this.#createPlot();
    this.#plot.batch(() => this.#plot.setData([curve.sizes, curve.sizes.map((nodes) => curve.missRatio(nodes))]));
    const points = curve.window.curve.map(({ nodes }) => `${counted(nodes, "node")}: ${percent(curve.missRatio(nodes))}`);
    this.#card.querySelector(".chart").ariaLabel = `Miss ratio with ${points.join(", ")}`;
    this.#slider.min = curve.smallest;
    this.#slider.max = curve.largest;
    this.#slider.value = this.#chosen ?? curve.suggestedSize;
    this.#showChoice();
  }

  #createPlot() {
    this.#plot = createPlot(this.#card.querySelector(".chart"), {
      padding: [20, 12, 0, 0],
      scales: { x: { time: false }, y: { range: (_, min, max) => [0, Math.min(1, Math.max(0.01, max * 1.05))] } },
      axes: [
        axis({ size: 24, gap: 6, space: 32, incrs: [1, 2, 5, 10, 20, 50, 100] }),
        axis({ size: 46, space: 28, values: (_, ticks) => ticks.map(percentTick) }),
      ],
      series: [{}, area("blue")],
      cursor: { show: false },
      hooks: { draw: [() => this.#placeMarkers()] },
    });
    this.#chosenMarker = this.#createMarker("marker chosen");
    this.#presentMarker = this.#createMarker("marker present");
  }

  #createMarker(className) {
    const marker = Object.assign(document.createElement("div"), { className });
    marker.append(document.createElement("span"));
    return this.#plot.over.appendChild(marker);
  }

  #showChoice() {
    const text = sentence(this.#curve.compare(this.#slider.valueAsNumber));
    setFields(this.#card, { detail: text });
    this.#slider.ariaValueText = text;
    this.#placeMarkers();
  }

  #placeMarkers() {
    if (this.#curve === null || this.#presentMarker === undefined) return;
    const { nodes } = this.#curve;
    const chosen = this.#slider.valueAsNumber;
    this.#place(this.#presentMarker, nodes, `now: ${counted(nodes, "node")}, ${percent(this.#curve.missRatio(nodes))}`);
    if (this.#curve.sizes.includes(chosen)) this.#place(this.#chosenMarker, chosen, "");
  }

  #place(marker, nodes, label) {
    marker.style.left = `${this.#plot.valToPos(nodes, "x")}px`;
    marker.style.top = `${this.#plot.valToPos(this.#curve.missRatio(nodes), "y")}px`;
    setText(marker.firstElementChild, label);
  }
}

export const percentTick = (share) => `${Number((100 * share).toFixed(2))} %`;

// The live charts of throughput, operations and latency.

/** @import { Sample } from "./types.js" */
import { get, poll } from "./api.js";
import { el, elWith, patch } from "./dom.js";
import { byteRate, clock, latency, NONE, rate } from "./format.js";
import uPlot from "./vendor/uplot.js";
import { card } from "./widgets.js";

const REFRESH_MS = 2000;
const HEIGHT = 150;

/** The time spans that the user can choose. The server keeps the longest. */
const SPANS_MINUTES = [5, 30];
const HISTORY_MS = Math.max(...SPANS_MINUTES) * 60_000;

/** A short history is stretched over the chart, but the time axis spans at least this. */
const SHORTEST_SPAN_MS = 60_000;

/** A line is interrupted between samples that are more than this many intervals apart. */
const GAP_INTERVALS = 3;

/** @typedef {{ key: Exclude<keyof Sample, "at">, label: string, colour: string, dashed?: boolean }} Line */

/**
 * @typedef {object} Kind
 * @property {string} title
 * @property {(value: number) => string} format
 * @property {number} leastTop The top of the value axis while the cluster is idle.
 * @property {number[]} [steps] The possible distances between grid lines.
 * @property {Line[]} lines
 */

/** @type {Kind[]} */
const KINDS = [
  {
    title: "Throughput",
    format: byteRate,
    leastTop: 1024,
    steps: [0, 1, 2, 3, 4].flatMap((unit) => [1, 2, 5, 10, 20, 50, 100, 256, 512].map((step) => step * 1024 ** unit)),
    lines: [
      { key: "read_bytes", label: "Read", colour: "--series-1" },
      { key: "written_bytes", label: "Written, all replicas", colour: "--series-2" },
      { key: "repair_bytes", label: "Repair", colour: "--series-3" },
    ],
  },
  {
    title: "Operations",
    format: rate,
    leastTop: 10,
    lines: [
      { key: "meta_reads", label: "Metadata reads", colour: "--series-1" },
      { key: "meta_writes", label: "Metadata writes", colour: "--series-2" },
      { key: "data_ops", label: "Data", colour: "--series-3" },
    ],
  },
  {
    title: "Latency",
    format: latency,
    leastTop: 1000,
    lines: [
      { key: "meta_p50_us", label: "Metadata p50", colour: "--series-1" },
      { key: "meta_p99_us", label: "Metadata p99", colour: "--series-1", dashed: true },
      { key: "data_p50_us", label: "Data p50", colour: "--series-3" },
      { key: "data_p99_us", label: "Data p99", colour: "--series-3", dashed: true },
    ],
  },
];

/** @type {Sample[]} Oldest first. It outlives the page, so that a return to it fetches only the new samples. */
let samples = [];
let intervalMs = REFRESH_MS;
let spanMs = Math.min(...SPANS_MINUTES) * 60_000;

/** @param {string} name */
function cssVariable(name) {
  return getComputedStyle(document.documentElement).getPropertyValue(name).trim();
}

/**
 * The samples from `start` on, with an entry without values in each gap.
 * @param {number} start
 */
function rowsFrom(start) {
  /** @type {(Partial<Sample> & { at: number })[]} */
  const rows = [];
  for (const sample of samples.filter(({ at }) => at >= start)) {
    const last = rows.at(-1);
    if (last && sample.at - last.at > GAP_INTERVALS * intervalMs) rows.push({ at: last.at + intervalMs });
    rows.push(sample);
  }
  return rows;
}

/**
 * The indexes of the values that have no neighbour. No line reaches them, so they are drawn as points.
 * @param {uPlot} plot
 * @param {number} series
 */
function isolated(plot, series) {
  const known = Array.from(plot.data[series] ?? [], (value) => typeof value === "number");
  return known.flatMap((here, index) => (here && !known[index - 1] && !known[index + 1] ? [index] : []));
}

/** One chart and its legend. */
class Chart {
  /** @param {Kind} kind */
  constructor(kind) {
    this.kind = kind;
    this.start = 0;
    this.end = SHORTEST_SPAN_MS;
    this.time = el("span");
    this.legend = el("dl.legend");
    this.frame = elWith("div.plot", { role: "img", "aria-label": `${kind.title} over time` });
    this.element = card(kind.title, this.time, this.frame, this.legend);
    this.plot = new uPlot(this.options(), [[], ...kind.lines.map(() => [])], this.frame);
    this.resizing = new ResizeObserver(() => this.plot.setSize({ width: this.frame.clientWidth, height: HEIGHT }));
    this.resizing.observe(this.frame);
  }

  /** @returns {uPlot.Options} */
  options() {
    const { format, leastTop, lines, steps } = this.kind;
    const axis = {
      stroke: () => cssVariable("--muted"),
      font: `11px ${cssVariable("--font")}`,
      ticks: { show: false },
    };
    /** @type {uPlot.Axis} */
    const timeAxis = {
      ...axis,
      size: 24,
      space: 70,
      grid: { show: false },
      incrs: [15, 30, 60, 120, 300, 600, 900, 1800].map((seconds) => seconds * 1000),
      values: (_plot, ticks, _axis, _space, step) => ticks.map((at) => clock(at).slice(0, step < 60_000 ? 8 : 5)),
    };
    /** @type {uPlot.Axis} */
    const valueAxis = {
      ...axis,
      ...(steps && { incrs: steps }),
      size: steps ? 70 : 50,
      space: 28,
      grid: { stroke: () => cssVariable("--line"), width: 1 },
      values: (_plot, ticks) => ticks.map((value) => (value === 0 ? "0" : format(value))),
    };
    /** @type {uPlot.Series[]} */
    const series = lines.map(({ colour, dashed }) => ({
      stroke: () => cssVariable(colour),
      width: dashed ? 1.25 : 1.75,
      dash: dashed ? [4 * devicePixelRatio, 3 * devicePixelRatio] : [],
      points: { show: false, size: 4, fill: () => cssVariable(colour), filter: isolated },
    }));
    return {
      width: 300,
      height: HEIGHT,
      padding: [8, 24, 0, 0],
      legend: { show: false },
      cursor: { y: false, drag: { x: false, y: false }, sync: { key: "charts" } },
      scales: {
        x: { time: false, range: () => [this.start, this.end] },
        y: { range: (_plot, _least, most) => [0, Math.max(leastTop, (most ?? 0) * 1.1)] },
      },
      axes: [timeAxis, valueAxis],
      series: [{}, ...series],
      hooks: { setCursor: [(plot) => this.showValues(plot)] },
    };
  }

  /**
   * Fills the legend with the values under the pointer, or else with the current ones.
   * @param {uPlot} plot
   */
  showValues(plot) {
    const times = plot.data[0];
    const pointed = plot.cursor.idx ?? null;
    const current = this.end - (times[times.length - 1] ?? 0) <= GAP_INTERVALS * intervalMs;
    const index = pointed ?? (current ? times.length - 1 : -1);
    const items = this.kind.lines.map(({ label, colour, dashed }, line) => {
      const value = plot.data[line + 1]?.[index];
      const key = elWith(dashed ? "span.key.dashed" : "span.key", { style: `color: var(${colour})` });
      return el("div", el("dt", key, label), el("dd", typeof value === "number" ? this.kind.format(value) : NONE));
    });
    patch(this.legend, items);
    const at = pointed === null ? undefined : times[pointed];
    patch(this.time, at !== undefined && clock(at));
  }

  /** @param {number} now */
  draw(now) {
    this.end = Math.max(now, samples.at(-1)?.at ?? 0);
    const history = this.end - (samples[0]?.at ?? this.end);
    this.start = this.end - Math.max(SHORTEST_SPAN_MS, Math.min(spanMs, history));
    const rows = rowsFrom(this.start);
    const columns = this.kind.lines.map(({ key }) => rows.map((row) => row[key] ?? null));
    this.plot.setData([rows.map(({ at }) => at), ...columns]);
    this.showValues(this.plot);
  }

  destroy() {
    this.resizing.disconnect();
    this.plot.destroy();
  }
}

/**
 * Creates the charts, and keeps them current until `signal` aborts. `advance` moves their time axis to the server's
 * time, which goes on while there are no samples.
 * @param {AbortSignal} signal
 */
export function liveCharts(signal) {
  const charts = KINDS.map((kind) => new Chart(kind));
  let now = 0;
  const buttons = SPANS_MINUTES.map((minutes) => {
    const button = elWith("button", { type: "button" }, `${minutes} min`);
    button.addEventListener("click", () => {
      spanMs = minutes * 60_000;
      draw();
    });
    return { button, ms: minutes * 60_000 };
  });

  function draw() {
    for (const { button, ms } of buttons) button.setAttribute("aria-pressed", String(ms === spanMs));
    if (now > 0) for (const chart of charts) chart.draw(now);
  }

  poll({
    signal,
    everyMs: REFRESH_MS,
    load: () => get("series", `after=${samples.at(-1)?.at ?? 0}`),
    show(reply) {
      intervalMs = reply.interval_ms;
      const newest = reply.samples.at(-1)?.at ?? 0;
      samples = [...samples, ...reply.samples].filter(({ at }) => at > newest - HISTORY_MS);
      draw();
    },
    // The health banner reports the outage, and the lines end.
    fail: draw,
  });
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", draw, { signal });
  signal.addEventListener("abort", () => {
    for (const chart of charts) chart.destroy();
  });

  const choices = buttons.map(({ button }) => button);
  const cards = charts.map((chart) => chart.element);
  const heading = el("div.heading", el("h2", "Activity"), el("div.choices", choices));
  return {
    element: el("section.activity", heading, el("div.charts", cards)),
    /** @param {number} at */
    advance(at) {
      now = at;
      draw();
    },
  };
}

// The page Metrics, and the charts that the overview shares with it.

import { chart } from "./chart.js";
import { h } from "./dom.js";
import { bytes, compact, micros, named, percent, sum } from "./format.js";
import { hitRatio, latency, rate, samples } from "./history.js";

/**
 * @typedef {import("./types.js").Status} Status
 * @typedef {(readings: import("./history.js").Reading[]) => number} Measure
 */

/** @type {(name: string, colour: number, measure: Measure) => import("./chart.js").Series} */
const series = (name, colour, measure) => ({ name, colour, values: samples.map((it) => measure(it.readings)) });

/** @type {(status: Status, measure: Measure) => import("./chart.js").Series[]} */
const byNode = (status, measure) =>
  status.nodes.map(({ node }, at) => series(`Node ${node}`, at, (all) => measure(all.filter((it) => it.node === node))));

/** @param {Status} status */
export const mainCharts = (status) => [
  chart("Rate per second", compact, [
    series("Operations", 0, (it) => rate(it, "operations")),
    series("Failed requests", 3, (it) => rate(it, "requests_failed")),
  ]),
  chart("Request latency", micros, [series("p50", 0, (it) => latency(it, 0.5)), series("p99", 4, (it) => latency(it, 0.99))]),
  chart("Hit ratio", percent, [series("Hits", 1, hitRatio)]),
  chart("Process memory", bytes, byNode(status, (all) => sum(all.map((it) => it.now.resident_bytes)))),
];

/** @param {Status} status */
export const coverage = (status) => {
  const absent = status.nodes.filter((it) => !it.counters).map((it) => it.node);
  return h("p.muted", {}, "The charts begin when you open the console, and keep ten minutes.",
    absent.length > 0 && ` They lack ${named("node", absent)}: no answer, or an older build.`);
};

/** @param {Status} status */
export const metricsPage = (status) => [
  h("div.columns", {},
    mainCharts(status),
    chart("Operations per second, by node", compact, byNode(status, (it) => rate(it, "operations"))),
    chart("p99 latency, by node", micros, byNode(status, (it) => latency(it, 0.99))),
    chart("Cache size", bytes, [{ name: "All shards, one copy", colour: 0, values: samples.map((it) => it.cacheBytes) }]),
    chart("Evictions per second", compact, [series("Keys", 2, (it) => rate(it, "evictions"))])),
  coverage(status),
];

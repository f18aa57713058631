// The page Metrics, and the charts that the overview shares with it.

import { chart } from "./chart.js";
import { h } from "./dom.js";
import { bytes, compact, micros, named, percent, sum } from "./format.js";
import { HISTORY_MS, cpuShare, diskShare, hitRatio, latency, rate, samplesOf } from "./history.js";
import { store, update } from "./store.js";
import { toggle } from "./widgets.js";

/**
 * @typedef {import("./types.js").Status} Status
 * @typedef {(readings: import("./history.js").Reading[]) => number} Measure
 */

const SPANS_MS = { "5 minutes": 300000, "1 hour": HISTORY_MS };

/** @type {(name: string, colour: number, measure: Measure) => import("./chart.js").Series} */
const series = (name, colour, measure) => ({ name, colour, values: samplesOf(store.spanMs).map((it) => measure(it.readings)) });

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
  return h("div.row.apart", {},
    h("p.muted", {}, store.historyFailure ? `The last hour could not be read. ${store.historyFailure}` : "The nodes keep the last hour in memory.",
      absent.length > 0 && ` The newest figures lack ${named("node", absent)}: no answer.`),
    h("div.row", {}, Object.entries(SPANS_MS).map(([title, spanMs]) => toggle(title, spanMs === store.spanMs, () => update({ spanMs })))));
};

/** @param {Status} status */
export const metricsPage = (status) => [
  coverage(status),
  h("div.columns", {},
    mainCharts(status),
    chart("Operations per second, by node", compact, byNode(status, (it) => rate(it, "operations"))),
    chart("p99 latency, by node", micros, byNode(status, (it) => latency(it, 0.99))),
    chart("CPU use", percent, byNode(status, (all) => sum(all.map((it) => cpuShare(it.now))))),
    chart("Disk use", percent, byNode(status, (all) => sum(all.map((it) => diskShare(it.now))))),
    chart("Cache size", bytes, [{ name: "All shards, one copy", colour: 0, values: samplesOf(store.spanMs).map((it) => it.cacheBytes) }]),
    chart("Evictions per second", compact, [series("Keys", 2, (it) => rate(it, "evictions"))])),
];

// Turns successive readings of the nodes' counters into rates, and keeps the last hour.

import { sum } from "./format.js";

/**
 * @typedef {import("./types.js").Counters} Counters
 * @typedef {{node: number, now: Counters, before: ?Counters}} Reading
 * @typedef {{timeMs: number, readings: Reading[], cacheBytes: number}} Sample
 */

export const HISTORY_MS = 3600000;

/**
 * Oldest first.
 * @type {Sample[]}
 */
let samples = [];

/** @type {(spanMs: number) => Sample[]} */
export const samplesOf = (spanMs) => samples.filter((it) => samples[samples.length - 1].timeMs - it.timeMs <= spanMs);

/**
 * The newest readings, of one node or of all.
 * @type {(node?: number) => Reading[]}
 */
export const latest = (node) => {
  const sample = samples.filter((it) => it.readings.length > 0).pop();
  return sample ? sample.readings.filter((it) => node === undefined || it.node === node) : [];
};

/** @type {(earlier: Reading[], nodes: {node: number, counters: ?Counters}[]) => Reading[]} */
const readingsAfter = (earlier, nodes) => {
  const previous = new Map(earlier.map((it) => [it.node, it.now]));
  return nodes.flatMap(({ node, counters: now }) => {
    if (!now) return [];
    const before = previous.get(node) || null;
    // A restart resets the totals.
    const comparable = before && before.started_unix_ms === now.started_unix_ms && before.time_unix_ms < now.time_unix_ms;
    return [{ node, now, before: comparable ? before : null }];
  });
};

/**
 * Takes the node's samples for the time that they cover. `timeMs` is the browser's clock now, which may differ from the node's.
 * @type {(history: import("./types.js").History, timeMs: number) => void}
 */
export const adopt = (history, timeMs) => {
  /** @type {Reading[]} */
  let readings = [];
  const past = history.samples.map(({ time_unix_ms, cache_bytes, nodes }) => {
    readings = readingsAfter(readings, nodes);
    return { timeMs: timeMs - Math.max(0, history.time_unix_ms - time_unix_ms), readings, cacheBytes: cache_bytes === null ? NaN : cache_bytes };
  });
  if (past.length === 0) return;
  const later = samples.filter((it) => it.timeMs > past[past.length - 1].timeMs);
  // Gives the first poll its rates.
  if (later.length > 0) later[0].readings = readingsAfter(readings, later[0].readings.map(({ node, now }) => ({ node, counters: now })));
  samples = [...samples.filter((it) => it.timeMs < past[0].timeMs), ...past, ...later];
};

/**
 * A null status leaves a gap.
 * @type {(status: ?import("./types.js").Status, timeMs: number) => void}
 */
export const record = (status, timeMs) => {
  const readings = readingsAfter(latest(), status ? status.nodes : []);
  const complete = status && status.shards.every((shard) => shard.leader !== null);
  samples.push({ timeMs, readings, cacheBytes: complete ? sum(status.shards.map((shard) => shard.bytes)) : NaN });
  while (Math.abs(timeMs - samples[0].timeMs) > HISTORY_MS) samples.shift();
};

/** @type {(readings: Reading[], total: (counters: Counters) => number) => number} */
const perSecond = (readings, total) =>
  sum(readings.map(({ now, before }) => before && (1000 * (total(now) - total(before))) / (now.time_unix_ms - before.time_unix_ms)));

/** @type {(readings: Reading[], name: import("./types.js").Total) => number} */
export const rate = (readings, name) => perSecond(readings, (counters) => counters[name]);

/**
 * The used share of a node's cores. NaN if its build does not report that.
 * @type {(counters: Counters) => number}
 */
export const cpuShare = ({ cpu_percent }) => Math.min(1, (cpu_percent ?? NaN) / 100);

/**
 * The same for its disk.
 * @type {(counters: Counters) => number}
 */
export const diskShare = ({ disk_free_bytes, disk_bytes }) => Math.max(0, 1 - (disk_free_bytes ?? NaN) / (disk_bytes ?? NaN));

/** @type {(readings: Reading[]) => number} */
export const hitRatio = (readings) => rate(readings, "hits") / (rate(readings, "hits") + rate(readings, "misses"));

/**
 * A quantile in microseconds, interpolated within its bucket as Prometheus does. NaN without requests.
 * @type {(readings: Reading[], quantile: number) => number}
 */
export const latency = (readings, quantile) => {
  const rank = quantile * rate(readings, "requests");
  if (!(rank > 0)) return NaN;
  const bounds = new Set(readings.flatMap((it) => it.now.latency_buckets.map(([bound]) => bound)));
  let lower = 0, below = 0;
  for (const upper of [...bounds].sort((a, b) => a - b)) {
    const within = perSecond(readings, (it) => it.latency_buckets.reduce((found, [bound, total]) => (bound <= upper ? total : found), 0));
    if (within >= rank) return lower + ((upper - lower) * (rank - below)) / (within - below);
    [lower, below] = [upper, within];
  }
  return lower;
};

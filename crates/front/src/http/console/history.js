// Turns successive readings of the nodes' counters into rates, and keeps the last ten minutes.

import { sum } from "./format.js";

/**
 * @typedef {import("./types.js").Counters} Counters
 * @typedef {{node: number, now: Counters, before: ?Counters}} Reading
 * @typedef {{timeMs: number, readings: Reading[], cacheBytes: number}} Sample
 */

export const HISTORY_MS = 600000;

/**
 * Oldest first.
 * @type {Sample[]}
 */
export const samples = [];

/**
 * The newest readings, of one node or of all.
 * @type {(node?: number) => Reading[]}
 */
export const latest = (node) => {
  const sample = samples.filter((it) => it.readings.length > 0).pop();
  return sample ? sample.readings.filter((it) => node === undefined || it.node === node) : [];
};

/**
 * A null status leaves a gap.
 * @type {(status: ?import("./types.js").Status, timeMs: number) => void}
 */
export const record = (status, timeMs) => {
  const previous = new Map(latest().map((it) => [it.node, it.now]));
  const readings = (status ? status.nodes : []).flatMap(({ node, counters: now }) => {
    if (!now) return [];
    const before = previous.get(node) || null;
    // A restart resets the totals.
    const comparable = before && before.started_unix_ms === now.started_unix_ms && before.time_unix_ms < now.time_unix_ms;
    return [{ node, now, before: comparable ? before : null }];
  });
  const complete = status && status.shards.every((shard) => shard.leader !== null);
  samples.push({ timeMs, readings, cacheBytes: complete ? sum(status.shards.map((shard) => shard.bytes)) : NaN });
  while (Math.abs(timeMs - samples[0].timeMs) > HISTORY_MS) samples.shift();
};

/** @type {(readings: Reading[], total: (counters: Counters) => number) => number} */
const perSecond = (readings, total) =>
  sum(readings.map(({ now, before }) => before && (1000 * (total(now) - total(before))) / (now.time_unix_ms - before.time_unix_ms)));

/** @type {(readings: Reading[], name: import("./types.js").Total) => number} */
export const rate = (readings, name) => perSecond(readings, (counters) => counters[name]);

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

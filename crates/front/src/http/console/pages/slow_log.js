// The page Slow log.

import { explain, request } from "./api.js";
import { h } from "./dom.js";
import { clock, count, dateTime, micros, visible } from "./format.js";
import { redraw } from "./store.js";
import { badge, banner, card, colour, empty, swatch, table } from "./widgets.js";

/** @typedef {import("./types.js").SlowEntry} SlowEntry */

const ENTRIES_MAX = 100;

/**
 * By node: behind a load balancer, each poll may reach another one.
 * @type {Map<number, import("./types.js").SlowLog & {readMs: number}>}
 */
const logs = new Map();
/**
 * A stage's place in this list gives its colour.
 * @type {string[]}
 */
const stageNames = [];
let failure = "";

export const forgetSlowLog = () => {
  logs.clear();
  failure = "";
};

/**
 * After a failure only `opened` asks again, because each refused request counts as a denial.
 * @param {boolean} opened
 */
export const loadSlowLog = async (opened) => {
  if (failure && !opened) return;
  await request(`admin/slowlog?count=${ENTRIES_MAX}`).then((log) => {
    logs.set(log.node, { ...log, readMs: Date.now() });
    failure = "";
  }, (error) => {
    failure = explain(error, "+@admin");
  });
  redraw();
};

/** @param {string} name */
const stageColour = (name) => (stageNames.includes(name) ? stageNames.indexOf(name) : stageNames.push(name) - 1);

/** @param {SlowEntry} entry */
const stages = ({ stages }) => [
  h("div.stages", {}, stages.map((it) => h("span", { "--colour": colour(stageColour(it.name)), "--share": it.duration_us }))),
  h("ul.legend", {}, stages.map((it) => h("li", {}, swatch(stageColour(it.name)), `${it.name} ${micros(it.duration_us)}`))),
];

/** @param {SlowEntry} entry */
const row = (entry) => ({ key: entry.id, cells: [
  [clock(entry.time_ms), h("small", {}, dateTime(entry.time_ms).slice(0, 10))],
  [
    h("div.row", {}, h("strong", {}, entry.command), entry.operations > 1 && count(entry.operations, "operation"),
      entry.outcome !== "ok" && badge("warn", entry.error ? `${entry.outcome}: ${entry.error}` : entry.outcome)),
    entry.key !== null && h("code.clipped", { title: visible(entry.key) }, visible(entry.key)),
    entry.script && h("small.clipped", { title: entry.script }, entry.script),
  ],
  h("strong", {}, micros(entry.ran_us)),
  micros(Math.max(0, entry.duration_us - entry.ran_us)),
  [micros(entry.duration_us), entry.forwarded_to && h("small", {}, `via node ${entry.forwarded_to}`)],
  [entry.client_name && h("code.clipped", { title: visible(entry.client_name) }, visible(entry.client_name)), entry.client, h("small", {}, entry.protocol, entry.user && ` · ${visible(entry.user)}`)],
  [stages(entry), entry.trace_id && h("small", {}, `trace ${entry.trace_id}`)],
] });

/** @param {number} us */
const threshold = (us) => (us < 0 ? "Turned off" : `Slower than ${micros(us)}`);

/**
 * The requests that ran long, then those that only waited.
 * @param {import("./types.js").SlowLog} log
 */
const causesFirst = ({ entries }) => [true, false].flatMap((isCause) => entries.filter((it) => it.is_cause === isCause));

export const slowLogPage = () => [
  failure && banner("bad", h("div.row.apart", {}, failure, h("button", { onclick: () => loadSlowLog(true) }, "Try again"))),
  [...logs.values()].sort((a, b) => a.node - b.node).map((log) =>
    card(`Requests to node ${log.node}`, `${threshold(log.threshold_us)} · read at ${clock(log.readMs)}`, log.entries.length === 0
      ? empty("No slow request")
      : table(["Time", "Request", ">Ran", ">Waited", ">Duration", "Client", "Stages"], causesFirst(log).map(row)))),
  h("p.muted", {}, `Each node logs the requests of its own clients. This page shows up to ${ENTRIES_MAX}, first those that ran long. `,
    h("a", { href: "#top" }, "Top"), " sums up the time of the whole cluster."),
];

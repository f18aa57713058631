// The page Top: what takes the time and the memory of the whole cluster.

import { explain, request } from "./api.js";
import { h } from "./dom.js";
import { bytes, clock, count, duration, integer, micros, named, percent, sentence, visible } from "./format.js";
import { fromBase64 } from "./key_bytes.js";
import { openKey } from "./keys.js";
import { redraw } from "./store.js";
import { banner, button, card, empty, progress, table } from "./widgets.js";

/**
 * @typedef {import("./dom.js").View} View
 * @typedef {{calls: number, ran_us: number, waited_us: number}} Times
 * @typedef {{node: number, reason: string}} MissingNode
 * @typedef {{window_ms: number, total: Times, commands: (Times & {command: string})[],
 *   scripts: (Times & {script: string, source: ?string})[], clients: (Times & {address: string, name: string, user: ?string})[],
 *   missing_nodes: MissingNode[]}} TopTime
 * @typedef {{total: {keys: number, bytes: number}, missing_shards: number[], missing_nodes: MissingNode[],
 *   keys: {key: string, key_base64: ?string, database: number, type: string, shard: number, bytes: number}[],
 *   prefixes: {prefix: string, database: number, keys: number, bytes: number}[]}} TopMemory
 */

/**
 * @template Page
 * @typedef {{path: string, timeoutMs?: number, page: ?Page, failure: string, busy: boolean, readMs: number}} Report
 */

/** A node may walk its keys for two minutes, and another one may then stand in for it. */
const WALK_TIMEOUT_MS = 300000;

/** @type {(path: string, timeoutMs?: number) => Report<any>} */
const newReport = (path, timeoutMs) => ({ path, timeoutMs, page: null, failure: "", busy: false, readMs: 0 });

/** @type {Report<TopTime>} */
let time;
/** @type {Report<TopMemory>} */
let memory;

/** An answer that is on its way goes to the old reports. */
export const forgetTop = () => {
  time = newReport("admin/top/time");
  memory = newReport("admin/top/memory", WALK_TIMEOUT_MS);
};
forgetTop();

/** @param {Report<unknown>} report */
const load = async (report) => {
  if (report.busy) return;
  report.busy = true;
  redraw();
  const outcome = await request(report.path, undefined, report.timeoutMs).then(
    (page) => ({ page, failure: "", readMs: Date.now() }),
    (error) => ({ page: null, failure: explain(error, "+@admin and %R~*") }));
  Object.assign(report, outcome, { busy: false });
  redraw();
};

/**
 * The memory report walks all keys, so no poll repeats it or waits for it. After a failure only `opened` asks again,
 * because each refused request counts as a denial.
 * @param {boolean} opened
 */
export const loadTop = async (opened) => {
  if (opened || !(memory.page || memory.failure)) load(memory);
  if (opened || !time.failure) await load(time);
};

/** @param {Report<unknown>} report */
const failureOf = (report) => report.failure && banner("bad", h("div.row.apart", {}, report.failure, button("Try again", () => load(report))));

/** @type {(nodes: MissingNode[]) => string} */
const reasons = (nodes) => nodes.map(({ node, reason }) => ` Node ${node}: ${sentence(reason)}`).join("");

/** @type {(text: string) => View} */
const name = (text) => h("code.clipped", { title: visible(text) }, visible(text));

/** @type {(part: number, total: number) => View} */
const share = (part, total) => [percent(part / total), progress("Share", part, total)];

/** @type {<Row extends Times>(heading: string, rows: Row[], total: Times, label: (row: Row) => View, waits?: boolean) => View} */
const byTime = (heading, rows, total, label, waits = true) => card(`${heading}s`, null, rows.length === 0
  ? empty(`No ${heading.toLowerCase()} was counted`)
  : table([heading, ">Calls", ">Ran", ...(waits ? [">Waited"] : []), ">Share"], rows.map((row, key) => ({ key, cells: [
    label(row), integer(row.calls), [h("strong", {}, micros(row.ran_us)), h("small", {}, `${micros(row.ran_us / row.calls)} each`)],
    ...(waits ? [micros(row.waited_us)] : []), share(row.ran_us, total.ran_us),
  ] }))));

/** @param {TopTime} page */
const timeCards = ({ window_ms, total, commands, scripts, clients, missing_nodes }) => [
  missing_nodes.length > 0 && banner("warn", `The requests to ${named("node", missing_nodes.map((it) => it.node))} are missing.`, reasons(missing_nodes)),
  h("p.muted", {}, `${count(total.calls, "call")} ran for ${micros(total.ran_us)} in the last ${duration(window_ms)}. `,
    "A call that ran long is a cause. One that only waited is a victim."),
  h("div.columns", {},
    byTime("Command", commands, total, (it) => name(it.command)),
    byTime("Client", clients, total, (it) => [name(it.name || it.address),
      h("small", {}, [it.name && it.address, it.user && visible(it.user)].filter(Boolean).join(" · "))])),
  byTime("Script", scripts, total, (it) => [name(it.source || it.script), it.source && h("small", {}, visible(it.script))], false),
];

/**
 * A key that was cut cannot be looked up.
 * @param {TopMemory["keys"][0]} row
 */
const keyLink = ({ key, key_base64, database }) => (key_base64 === null
  ? name(key)
  : h("button.link", { type: "button", onclick: () => openKey(fromBase64(key_base64), database) }, name(key || "(empty key)")));

/** @param {TopMemory} page */
const memoryCards = ({ total, keys, prefixes, missing_shards, missing_nodes }) => [
  missing_shards.length > 0 && banner("warn", `The keys of ${named("shard", missing_shards)} are missing.`, reasons(missing_nodes)),
  h("p.muted", {}, `${count(total.keys, "key")} with ${bytes(total.bytes)} in all databases, at ${clock(memory.readMs)}.`),
  h("div.columns", {},
    card("Largest keys", null, keys.length === 0 ? empty("No key") : table(["Key", ">Size", ">Share"], keys.map((it, key) => ({ key, cells: [
      [keyLink(it), h("small", {}, `${it.type} · database ${it.database} · shard ${it.shard}`)],
      h("strong", {}, bytes(it.bytes)), share(it.bytes, total.bytes),
    ] })))),
    card("Largest prefixes", "A key can count for several", prefixes.length === 0 ? empty("No prefix") : table(["Prefix", ">Keys", ">Size", ">Share"], prefixes.map((it, key) => ({ key, cells: [
      [it.prefix ? name(it.prefix) : h("span.muted", {}, "No prefix"), h("small", {}, `database ${it.database}`)],
      integer(it.keys), h("strong", {}, bytes(it.bytes)), share(it.bytes, total.bytes),
    ] }))))),
];

export const topPage = () => h("div.stack.top", {},
  h("h2", {}, "What takes the time"),
  failureOf(time),
  time.page && timeCards(time.page),
  h("div.row.apart", {}, h("h2", {}, "What takes the memory"), button(memory.busy ? "Measuring…" : "Measure again", () => load(memory))),
  failureOf(memory),
  memory.page && memoryCards(memory.page));

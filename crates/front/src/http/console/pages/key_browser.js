// The page Browse: scans a database by pattern, and shows what fills it.

import { explain, request } from "./api.js";
import { h, submitted } from "./dom.js";
import { bytes, clock, count, dateTime, integer, percent } from "./format.js";
import { hex, keyText, parsePattern, prefixPattern } from "./key_bytes.js";
import { PREFIXES_MAX, addKeys, newTally } from "./key_tally.js";
import { databaseField, openKey } from "./keys.js";
import { redraw } from "./store.js";
import { badge, banner, button, card, empty, field, progress, table } from "./widgets.js";

/**
 * @typedef {import("./dom.js").View} View
 * @typedef {object} Scan
 * @property {number} database
 * @property {string} pattern
 * @property {?string} cursor Null at the end.
 * @property {number} progress The share of the slots that was scanned.
 * @property {number} pagesLeft
 * @property {boolean} busy
 * @property {string} failure
 * @property {number} startedMs
 * @property {number} offset The first row that the list shows.
 * @property {import("./key_tally.js").Tally} tally
 */

/** A page covers up to about 1,000 keys. */
const SAMPLE_PAGES = 20;
const ROWS = 25;

/** @type {?Scan} */
let current = null;

export const forgetScan = () => {
  current = null;
};

/**
 * One request at a time. Leaving the page stops the scan.
 * @type {(scan: Scan, pages: number) => Promise<void>}
 */
const advance = async (scan, pages) => {
  Object.assign(scan, { pagesLeft: pages, busy: true, failure: "" });
  const match = `%${hex(parsePattern(scan.pattern)).replace(/ /g, "%")}`;
  try {
    while (scan === current && location.hash === "#browse" && scan.cursor !== null && scan.pagesLeft-- > 0) {
      redraw();
      const page = await request(`keys?database=${scan.database}&cursor=${scan.cursor}&match=${match}`);
      addKeys(scan.tally, page.keys);
      Object.assign(scan, { cursor: page.cursor, progress: page.progress });
    }
  } catch (error) {
    Object.assign(scan, { failure: explain(error, "+scan, +type and +ttl, and +select outside database 0") });
  }
  Object.assign(scan, { busy: false });
  redraw();
};

/** @type {(database: number, pattern: string) => Promise<void>} */
const start = (database, pattern) => {
  const tally = newTally(parsePattern(pattern));
  current = { database, pattern, cursor: "0", progress: 0, pagesLeft: 0, busy: false, failure: "", startedMs: Date.now(), offset: 0, tally };
  return advance(current, SAMPLE_PAGES);
};

/** @type {(name: Uint8Array, onclick: () => unknown) => View} */
const nameButton = (name, onclick) => h("button.link", { type: "button", title: keyText(name), onclick }, h("code.clipped", {}, keyText(name) || "(empty key)"));

/** @type {(scan: Scan, rows: import("./key_tally.js").KeyRow[]) => {key: number, cells: View[]}[]} */
const keyRows = (scan, rows) => rows.map((row, key) => ({
  key, cells: [nameButton(row.name, () => openKey(row.name, scan.database)), row.type, bytes(row.bytes), row.expiresMs ? dateTime(row.expiresMs) : "Never"],
}));

/** @param {Scan} scan */
const prefixTable = ({ database, tally: { all, largestPrefixes, withoutPrefix, untracked } }) => {
  /** @type {(name: Uint8Array) => void} */
  const narrow = (name) => {
    start(database, prefixPattern(name));
    // Shows the new scan's values instead of those that were typed.
    document.forms[0].reset();
  };
  const rows = [
    ...largestPrefixes.map((it) => ({ ...it, label: nameButton(it.name, () => narrow(it.name)) })),
    { ...withoutPrefix, label: h("span.muted", {}, "No further colon") },
    { ...untracked, label: h("span.muted", {}, `Beyond the first ${integer(PREFIXES_MAX)} prefixes`) },
  ].filter((it) => it.keys > 0).sort((a, b) => b.bytes - a.bytes);
  return table(["Prefix", ">Keys", ">Size", ">Share"],
    rows.map((it, key) => ({ key, cells: [it.label, integer(it.keys), bytes(it.bytes), percent(it.bytes / all.bytes)] })));
};

/** @param {Scan} scan */
const keyList = (scan) => {
  const { offset, tally: { listed, all } } = scan, rows = listed.slice(offset, offset + ROWS);
  /** @type {(title: string, to: number) => View} */
  const turn = (title, to) => h("button", { disabled: to < 0 || to >= listed.length, onclick: () => {
    scan.offset = to;
    redraw();
  } }, title);
  const range = `${integer(offset + 1)} to ${integer(offset + rows.length)} of ${listed.length < all.keys ? "the first " : ""}${integer(listed.length)}`;
  return card("Matching keys", h("div.row", {}, range, turn("Previous", offset - ROWS), turn("Next", offset + ROWS)),
    table(["Key", "Type", ">Size", ">Expires"], keyRows(scan, rows)));
};

/** @param {Scan} scan */
const extent = (scan) => {
  const { all } = scan.tally, complete = scan.cursor === null;
  return h("div.body.stack.extent", {},
    h("div.row.apart", {},
      h("p", {}, complete ? badge("good", "Complete") : badge("warn", "Sample"), " ",
        h("strong", {}, `${count(all.keys, "key")}, ${bytes(all.bytes)}`),
        complete ? " in" : ` in ${percent(Math.min(scan.progress, 0.999))} of the slots of`, ` database ${scan.database}, at ${clock(scan.startedMs)}.`,
        !complete && [" The rest may hold larger keys: ", h("a", { href: "#top" }, "Top"), " finds the largest of all."]),
      !complete && (scan.busy ? button("Stop", () => Object.assign(scan, { pagesLeft: 0 })) : button("Scan the rest", () => advance(scan, Infinity)))),
    !complete && progress("Slots scanned", scan.progress, 1));
};

/** @param {Scan} scan */
const results = (scan) => {
  if (scan.tally.all.keys === 0) return scan.cursor === null && empty("No key matches");
  const scope = scan.cursor !== null && h("a", { href: "#top" }, "Only in the sample");
  return h("div.stack.browser", {},
    h("div.columns", {},
      card("Largest prefixes", scope, prefixTable(scan)),
      card("Largest keys", scope, table(["Key", "Type", ">Size"], keyRows(scan, scan.tally.largest)))),
    keyList(scan));
};

export const browsePage = () => [
  card("Scan keys", "Write any byte as \\xff",
    h("form.body.row.lookup", { onsubmit: submitted(({ database, pattern }) => start(Number(database), pattern || "*")) },
      field("Pattern", h("input", { name: "pattern", value: current ? current.pattern : "", autocomplete: "off", autocapitalize: "off", spellcheck: "false", placeholder: "* or user:*" })),
      databaseField(current ? current.database : 0),
      h("button.primary", {}, "Scan")),
    current && !(current.failure && current.cursor === "0") && extent(current)),
  current && [current.failure && banner("bad", current.failure), results(current)],
  h("p.muted", {}, "A scan shows only the keys that you may read, with sizes as MEMORY USAGE gives them. It reads no value, and leaves the eviction order unchanged. ",
    h("a", { href: "#top" }, "Top"), " shows the largest keys and prefixes of all databases."),
];

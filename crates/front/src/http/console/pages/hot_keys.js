// The page Hot keys.

import { explain, request } from "./api.js";
import { h } from "./dom.js";
import { bytes, integer, named, percent } from "./format.js";
import { redraw } from "./store.js";
import { banner, card, empty, table } from "./widgets.js";

/**
 * @typedef {{key: string, database: number, access: string, shard: ?number, requests_per_second: number,
 *   bytes_per_second: number}} HotKeyRow
 * @typedef {{config: {mitigation_strategy: string}, requests_per_second: number, threshold_requests_per_second: number,
 *   hot_keys: HotKeyRow[], keys_by_bytes: HotKeyRow[], prefixes: HotKeyRow[], missing_nodes: number[]}} HotKeys
 */

/** @type {?HotKeys} */
let page = null;
let failure = "";

export const forgetHotKeys = () => {
  page = null;
  failure = "";
};

/**
 * After a failure only `opened` asks again, because each refused request counts as a denial.
 * @param {boolean} opened
 */
export const loadHotKeys = async (opened) => {
  if (failure && !opened) return;
  await request("admin/hot-keys").then((answer) => {
    page = answer;
    failure = "";
  }, (error) => {
    page = null;
    failure = explain(error, "+@admin and %R~*");
  });
  redraw();
};

/** @type {(heading: string, rows: HotKeyRow[], total: number, none: string) => import("./dom.js").View} */
const ranking = (heading, rows, total, none) => (rows.length === 0
  ? empty(none)
  : table([heading, "Access", ">Database", ">Shard", ">Requests/s", ">Share", ">Bytes/s"], rows.map((row) => ({
    key: `${row.access} ${row.database} ${row.key}`,
    cells: [
      h("code.clipped", { title: row.key }, row.key), row.access, integer(row.database), integer(row.shard),
      integer(row.requests_per_second), percent(Math.min(1, row.requests_per_second / total)), bytes(row.bytes_per_second),
    ],
  }))));

export const hotKeysPage = () => [
  failure && banner("bad", h("div.row.apart", {}, failure, h("button", { onclick: () => loadHotKeys(true) }, "Try again"))),
  page && [
    page.missing_nodes.length > 0 && banner("warn", `The requests to ${named("node", page.missing_nodes)} are missing.`),
    card("Above the threshold", `${integer(page.threshold_requests_per_second)} requests/s · strategy ${page.config.mitigation_strategy}`,
      ranking("Key", page.hot_keys, page.requests_per_second, "No hot key")),
    card("Most bytes", "Hot or not", ranking("Key", page.keys_by_bytes, page.requests_per_second, "Too few requests for any key")),
    card("Busiest prefixes", "Up to the first colon", ranking("Prefix", page.prefixes, page.requests_per_second, "Too few requests for any prefix")),
  ],
  h("p.muted", {}, "Rates are estimates for the whole cluster, from samples of the last 3 seconds."),
];

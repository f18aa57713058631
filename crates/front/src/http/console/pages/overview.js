// The first page: health, then the main figures.

import { h } from "./dom.js";
import { recentEvents } from "./events.js";
import { findings, verdict } from "./findings.js";
import { bytes, compact, count, duration, integer, micros, percent, sum } from "./format.js";
import { hitRatio, latency, latest, rate } from "./history.js";
import { coverage, mainCharts } from "./metrics.js";
import { isStale } from "./store.js";
import { facts, findingItem, icon } from "./widgets.js";

const FINDINGS_OPEN = 6;

/** @param {import("./types.js").Status} status */
const safety = ({ failures_survived, last_backup_unix_ms }) => facts([
  ["Survives", failures_survived ? count(failures_survived, "node failure") : "No node failure"],
  ["Last backup", last_backup_unix_ms ? `${duration(Date.now() - last_backup_unix_ms)} ago` : "None recorded"],
]);

/** @param {import("./types.js").Status} status */
const health = (status) => {
  const found = findings(status, latest());
  const { tone, word, detail } = verdict(status, found);
  const items = found.map((it) => findingItem(it));
  return h("section.card.health", { "aria-label": "Health" },
    h(`div.verdict.${isStale() ? "plain" : tone}`, {}, icon(isStale() ? "slowlog" : tone),
      h("div", {}, h("h2", {}, isStale() ? `Last seen: ${word.toLowerCase()}` : word), h("p", {}, detail)),
      safety(status)),
    h("ul", {}, items.slice(0, FINDINGS_OPEN)),
    items.length > FINDINGS_OPEN &&
      h("details", {}, h("summary", {}, count(items.length - FINDINGS_OPEN, "more finding")), h("ul", {}, items.slice(FINDINGS_OPEN))));
};

/** @type {(page: string, name: string, value: string, note: string) => import("./dom.js").View} */
const tile = (page, name, value, note) => h("a.card.tile", { href: `#${page}` }, h("span.muted", {}, name), h("strong", {}, value), h("small", {}, note));

/** @param {import("./types.js").Status} status */
export const overviewPage = (status) => {
  const { nodes, shards } = status, now = latest();
  const led = shards.filter((it) => it.leader !== null);
  const size = `${bytes(sum(led.map((it) => it.bytes)))} of ${bytes(sum(led.map((it) => it.bytes_max)))}`;
  return [
    health(status),
    h("div.tiles", {},
      tile("nodes", "Nodes", `${nodes.filter((it) => it.ready).length} / ${nodes.length}`, "ready"),
      tile("shards", "Shards", `${led.length} / ${shards.length}`, "with a leader"),
      tile("shards", "Keys", integer(sum(led.map((it) => it.keys))), led.length < shards.length ? "in shards with a leader" : size),
      tile("metrics", "Operations", compact(rate(now, "operations")), "per second"),
      tile("metrics", "Latency, p99", micros(latency(now, 0.99)), `p50: ${micros(latency(now, 0.5))}`),
      tile("metrics", "Hit ratio", percent(hitRatio(now)), `misses/s: ${compact(rate(now, "misses"))}`)),
    h("div.columns", {}, mainCharts(status)),
    coverage(status),
    recentEvents(),
  ];
};

// The page Nodes.

import { h } from "./dom.js";
import { isDrained } from "./findings.js";
import { bytes, compact, count, duration, integer, micros, percent, UNKNOWN } from "./format.js";
import { cpuShare, diskShare, latency, latest, rate } from "./history.js";
import { drain, rebalance, rejoin } from "./orders.js";
import { badge, button, card, table } from "./widgets.js";

const STATES = { draining: "Draining", maintenance: "Maintenance", silent: "Silent" };

/** @param {import("./types.js").ClusterNode} node */
const state = (node) => h("div.row", {},
  node.error !== null ? badge("bad", "No answer") : node.ready ? badge("good", "Ready") : badge("warn", "Not ready"),
  node.state !== "member" && badge("info", isDrained(node) ? "Drained" : STATES[node.state]),
  node.warnings.length > 0 && h("a", { href: "#overview" }, count(node.warnings.length, "warning")));

/** @param {?import("./types.js").Counters} counters */
const compression = (counters) => !!counters && counters.plain_bytes > counters.stored_bytes &&
  h("small", {}, `data compressed to ${percent(counters.stored_bytes / counters.plain_bytes)}`);

/** @param {?import("./types.js").Counters} counters */
const cpu = (counters) => (counters && counters.cpu_millicores
  ? [percent(cpuShare(counters)), h("small", {}, `of ${counters.cpu_millicores / 1000} ${counters.cpu_millicores === 1000 ? "core" : "cores"}`)]
  : UNKNOWN);

/** @param {?import("./types.js").Counters} counters */
const disk = (counters) => (counters && counters.disk_bytes
  ? [percent(diskShare(counters)), h("small", {}, `${bytes(counters.disk_free_bytes ?? null)} free`)]
  : UNKNOWN);

/** @param {import("./types.js").Status} status */
export const nodesPage = (status) => card(count(status.nodes.length, "node"), button("Rebalance", rebalance), h("div.nodes", {}, table(
  ["Node", "State", ">Replicas", ">Leads", ">Ops/s", ">p99", ">Clients", ">CPU", ">Memory", ">Disk", ">Uptime", ">Action"],
  status.nodes.map((node) => {
    const { node: id, counters } = node;
    const isOut = node.state === "draining" || node.state === "maintenance";
    return { key: id, cells: [
      [h("strong", {}, `Node ${id}`), h("small", {}, node.http_addr), node.zone && h("small", {}, `zone ${node.zone}`)],
      state(node),
      [node.holds, node.controller && h("small", {}, "+ controller")],
      status.shards.filter((it) => it.leader === id).length,
      compact(rate(latest(id), "operations")),
      micros(latency(latest(id), 0.99)),
      integer(counters && counters.connections),
      cpu(counters),
      [bytes(counters && counters.resident_bytes), compression(counters)],
      disk(counters),
      [duration(counters && counters.time_unix_ms - counters.started_unix_ms), node.version && h("small", {}, `v${node.version}`)],
      isOut ? button("Rejoin", () => rejoin(id), `Rejoin node ${id}`) : button("Drain", () => drain(id), `Drain node ${id}`),
    ] };
  }))));

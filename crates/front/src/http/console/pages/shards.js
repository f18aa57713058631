// The page Shards.

import { h } from "./dom.js";
import { isMissing, LAG_HIGH } from "./findings.js";
import { bytes, count, integer, UNKNOWN } from "./format.js";
import { addShard, transfer } from "./orders.js";
import { ring } from "./ring.js";
import { store } from "./store.js";
import { badge, button, card, facts, progress, swatch, table } from "./widgets.js";

/** @typedef {import("./types.js").Group} Group */

/** @param {Group} group */
const leader = (group) => (group.leader === null ? badge("bad", "No leader") : [`Node ${group.leader}`, h("small", {}, `term ${group.term}`)]);

/** @param {Group} group */
const followers = (group) => h("div.row", {}, group.replicas
  .filter((it) => it.node !== group.leader)
  .sort((a, b) => a.node - b.node)
  .map((it) => {
    if (isMissing(it)) return badge("bad", `Node ${it.node} · missing`);
    const notes = [`Node ${it.node}`, it.role !== "follower" && it.role, it.lag !== null && `lag ${integer(it.lag)}`];
    return badge(it.role !== "follower" ? "info" : Number(it.lag) > LAG_HIGH ? "warn" : "plain", notes.filter(Boolean).join(" · "));
  }));

/**
 * @param {import("./types.js").Shard} shard
 * @param {import("./types.js").ClusterNode[]} nodes
 */
const row = (shard, nodes) => {
  const id = shard.shard;
  const following = shard.replicas.filter((it) => it.role === "follower").map((it) => it.node);
  const targets = nodes.filter((it) => it.state === "member" && following.includes(it.node)).map((it) => it.node);
  return { key: id, cells: [
    [h("strong", {}, swatch(id), `Shard ${id}`), shard.generation > 1 && h("small", {}, `generation ${shard.generation}`)],
    leader(shard),
    followers(shard),
    integer(shard.slots),
    integer(shard.keys),
    shard.bytes === null ? UNKNOWN : [
      `${bytes(shard.bytes)} of ${bytes(shard.bytes_max)}`,
      progress(`Size of shard ${id}`, shard.bytes, Number(shard.bytes_max)),
    ],
    shard.leader !== null && targets.length > 0 && button("Transfer", () => transfer(id, targets), `Transfer the leadership of shard ${id}`),
  ] };
};

/**
 * The status lists only those replicas of the controller that answered.
 * @param {import("./types.js").Status} status
 */
const controller = ({ controller: group, nodes, epoch }) => {
  const absent = nodes.filter(({ node, controller }) => controller && !group.replicas.some((it) => it.node === node));
  const replicas = [...group.replicas, ...absent.map(({ node }) => ({ replica: 0, node, role: "unknown", lag: null }))];
  return card("Controller", "Places replicas and slots", h("div.body", {},
    facts([["Leader", leader(group)], ["Other replicas", followers({ ...group, replicas })], ["Routing epoch", integer(epoch)]])));
};

/** @param {import("./types.js").Status} status */
export const shardsPage = (status) => [
  store.placement && status.shards.length > 0 && card("Ring of slots", status.slot_layout?.text.replace(/^t/, "T") ?? null, ring(status.shards, store.placement.ranges)),
  card(count(status.shards.length, "shard"), button("Add a shard", addShard),
    table(["Shard", "Leader", "Other replicas", ">Slots", ">Keys", ">Size", ">Action"], status.shards.map((it) => row(it, status.nodes)))),
  controller(status),
];

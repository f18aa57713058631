// The orders that the console offers, and how their dry runs read.

import { h } from "./dom.js";
import { bytes, count, duration, groupName, named } from "./format.js";
import { openOrder } from "./order_dialog.js";
import { store } from "./store.js";
import { banner } from "./widgets.js";

/** @param {string[][]} steps */
const stepList = (steps) => steps.length > 0 &&
  h("ul.steps", { tabindex: 0, "aria-label": "Steps" }, steps.map(([what, how]) => h("li.row.apart", {}, what, h("span.muted", {}, how))));

/**
 * A plan follows the routing table, which learns of a failed node only minutes later.
 * @param {number[]} targets
 */
const deadTargets = (targets) => {
  const dead = (store.status ? store.status.nodes : []).filter((it) => it.error !== null && targets.includes(it.node));
  return dead.length > 0 && banner("warn", `No answer from ${named("node", dead.map((it) => it.node))}, which this plan needs.`);
};

/** @param {import("./types.js").MovesPlan} plan */
const movesPlan = ({ moves, leaders, bytes: size, seconds }) => [
  h("p", {},
    moves.length + leaders.length === 0 && "Nothing would move.",
    leaders.length > 0 && `${count(leaders.length, "leadership")} would move. `,
    moves.length > 0 && `${count(moves.length, "replica")} would move: about ${bytes(size)}, in ${duration(1000 * Math.max(1, seconds))} or more.`),
  stepList([
    ...leaders.map((it) => [`${groupName(it.shard)}, leader`, `node ${it.from} → node ${it.to}`]),
    ...moves.map((it) => [`${groupName(it.shard)}, replica`, `node ${it.from} → node ${it.to}`]),
  ]),
  deadTargets([...leaders, ...moves].map((it) => it.to)),
];

/** @param {import("./types.js").SlotsPlan} plan */
const slotsPlan = ({ new_shards: [nodes], slots, sources }) => [
  h("p", {}, `The new shard would run on ${named("node", nodes)}. ${count(slots, "slot")} would migrate.`),
  stepList(sources.map((it) => [`From shard ${it.shard}`, count(it.slots, "slot")])),
  deadTargets(nodes),
];

/** @param {number} node */
export const drain = (node) => openOrder({
  title: `Drain node ${node}`, verb: "Drain", path: "admin/nodes", body: { node, change: "drain" }, showPlan: movesPlan,
  effect: "Its replicas move to the other nodes while clients keep working. Rejoin undoes this.",
});

/** @param {number} node */
export const rejoin = (node) => openOrder({
  title: `Rejoin node ${node}`, verb: "Rejoin", path: "admin/nodes", body: { node, change: "join" }, showPlan: movesPlan,
  effect: "The node takes its share of the replicas again.",
});

export const rebalance = () => openOrder({
  title: "Rebalance the cluster", verb: "Rebalance", path: "admin/rebalance", body: {}, showPlan: movesPlan,
  effect: "Leaderships are spread evenly, which can undo earlier transfers. Replicas are spread without an order.",
});

/** @type {(shard: number, nodes: number[]) => void} */
export const transfer = (shard, nodes) => openOrder({
  title: `Transfer the leadership of shard ${shard}`, verb: "Transfer", path: "admin/leaders", body: { shard, node: nodes[0] },
  showPlan: ({ plan }) => movesPlan(plan),
  effect: "The choice lasts until replicas move or you rebalance. A failed transfer costs at most one election.", nodes,
});

export const addShard = () => openOrder({
  title: "Add a shard", verb: "Add", path: "admin/slots", body: { add: 1 }, showPlan: ({ plan }) => slotsPlan(plan),
  effect: "It takes its share of the slots while clients keep working. It needs memory on each of its nodes.",
});

/** @param {number} id */
export const acknowledge = (id) => openOrder({
  title: `Acknowledge alarm ${id}`, verb: "Acknowledge", path: "admin/alarms/ack", body: { ids: [id] },
  effect: "The alarm ends for the whole cluster. This restores no data.",
});

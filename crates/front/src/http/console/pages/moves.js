// The page Moves: a change of the replica count, replicas that go to other nodes, and slots that go to other shards.

import { h } from "./dom.js";
import { ofStalledMove } from "./findings.js";
import { bytes, count, groupName, integer, named, sentence, sum } from "./format.js";
import { store } from "./store.js";
import { badge, banner, card, empty, findingItem, progress, table } from "./widgets.js";

/**
 * @typedef {import("./types.js").Status} Status
 * @typedef {import("./types.js").Placement} Placement
 * @typedef {import("./dom.js").View} View
 */

const ROWS_MAX = 100;
/** @type {Record<string, string>} */
const PHASES = { running: "Copying", committed: "Cleaning up", aborted: "Rolling back" };

/** @type {(label: string, done: number, total: number) => View} */
const bar = (label, done, total) => h("div", {},
  h("div.row.apart", {}, label, h("span.muted", {}, `${integer(done)} of ${integer(total)}`)), progress(label, done, total));

/** @type {(status: Status, replicaCount: import("./types.js").ReplicaCount) => View} */
const resizes = (status, { replicas, groups, left, running, blocked_by }) => {
  if (left === 0) return null;
  const rows = running.slice(0, ROWS_MAX).map(({ shard, add, remove }, key) => {
    const group = status.shards.find((it) => it.shard === shard);
    const down = status.nodes.filter((it) => add.includes(it.node) && it.error !== null).map((it) => it.node);
    const change = [add.length > 0 && `Add ${named("node", add)}`, remove.length > 0 && `Remove ${named("node", remove)}`];
    const state = down.length > 0 ? badge("warn", `Waits for ${named("node", down)}`)
      : (group || status.controller).leader === null ? badge("warn", "Waits for a leader")
      : blocked_by ? badge("warn", "Blocked") : badge("info", add.length > 0 ? "Copying" : "Removing");
    return { key, cells: [groupName(shard), change.filter(Boolean).join(". "), state, bytes(group ? group.bytes : null)] };
  });
  return [
    blocked_by && banner("warn", `The resize is blocked. ${sentence(blocked_by)}`),
    card(`Resize to ${count(replicas, "replica")}`, `${count(left, "group")} left`,
      h("div.body", {}, bar("Resized groups (the shards and the controller)", groups - left, groups)),
      rows.length > 0 && table(["Group", "Change", "State", ">Size"], rows)),
  ];
};

/** @type {(status: Status, placement: Placement) => View} */
const replicaMoves = (status, { moves }) => {
  if (moves.length === 0 && store.replicaCount && store.replicaCount.left > 0) return null;
  if (moves.length === 0) return card("Replicas", null, empty("No replica is moving", "Replicas move when a node joins, drains or stays silent."));
  const rows = [...moves].sort((a, b) => Number(b.running) - Number(a.running)).slice(0, ROWS_MAX).map(({ shard, from, to, running }, key) => {
    const group = status.shards.find((it) => it.shard === shard);
    const blocked = status.nodes.some((it) => it.node === to && it.error !== null);
    const state = blocked ? badge("warn", `Waits for node ${to}`) : running ? badge("info", "Moving") : badge("plain", "Queued");
    return { key, cells: [groupName(shard), `Node ${from} → node ${to}`, state, bytes(group ? group.bytes : null)] };
  });
  return card("Replicas", `${count(moves.length, "move")} left`,
    h("div.body", {}, bar("Moved while this console was open", store.movesPeak - moves.length, store.movesPeak)),
    table(["Replica of", "Move", "State", ">Size"], rows));
};

/** @param {import("./types.js").SlotRange[]} ranges */
const slotsIn = (ranges) => sum(ranges.map((it) => it.last - it.first + 1)) || 0;

/** @type {(placement: Placement) => View} */
const slotMoves = ({ ranges, slots: { left, migrations } }) => {
  if (left + migrations.length === 0) return card("Slots", null, empty("No slot is migrating", "Slots migrate when you add, split or remove a shard."));
  const targets = [...new Set(ranges.flatMap((it) => (it.target === undefined ? [] : [it.target])))].sort((a, b) => a - b);
  return card("Slots", `${count(left, "slot")} left`,
    h("div.body.stack", {}, targets.map((shard) => {
      const owned = slotsIn(ranges.filter((it) => it.shard === shard && it.target === undefined));
      return bar(`Slots of shard ${shard}`, owned, owned + slotsIn(ranges.filter((it) => it.target === shard)));
    })),
    migrations.length > 0 && table(["Migration", "Move", "State", "Slots"], migrations.map((it) => ({
      key: it.migration,
      cells: [it.migration, `Shard ${it.from} → shard ${it.to}`, badge("info", PHASES[it.phase]), h("span.clipped", { title: it.slots }, it.slots)],
    }))));
};

/** @type {(status: Status) => View} */
const loads = ({ nodes }) => {
  const all = nodes.flatMap((it) => it.loading);
  if (all.length === 0) return null;
  return card("Copies and starts", `${integer(all.length)} running`,
    h("div.body.stack", {}, all.slice(0, ROWS_MAX).map(({ percent, text }) => h("div", {}, sentence(text), progress(text, percent, 100)))));
};

/** @param {Status} status */
export const movesPage = (status) => [
  status.controller.leader === null && banner("warn", "Nothing moves while the controller has no leader."),
  ofStalledMove(status).map((it) => h("ul.card", {}, findingItem(it))),
  loads(status),
  store.replicaCount && resizes(status, store.replicaCount),
  store.placement && [replicaMoves(status, store.placement), slotMoves(store.placement)],
];

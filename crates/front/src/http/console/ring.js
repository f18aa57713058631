// The slots as a ring, clockwise from slot 0 at the top.

import { h } from "./dom.js";
import { count, integer, percent } from "./format.js";
import { SLOTS } from "./key_bytes.js";
import { redraw } from "./store.js";
import { badge, colour, swatch } from "./widgets.js";

/** @typedef {import("./types.js").SlotRange} SlotRange */

/** @type {?number} */
let selected = null;

/** @type {(ranges: SlotRange[], radius: number) => string} */
const arcs = (ranges, radius) => {
  /** @param {number} slot */
  const point = (slot) => {
    const angle = (2 * Math.PI * slot) / SLOTS;
    return `${(radius * Math.sin(angle)).toFixed(3)} ${(-radius * Math.cos(angle)).toFixed(3)}`;
  };
  const arc = `A${radius} ${radius} 0 0 1 `;
  // In two halves, because one arc cannot be a full circle.
  return ranges.map(({ first, last }) => `M${point(first)}${arc}${point((first + last + 1) / 2)}${arc}${point(last + 1)}`).join("");
};

/** @type {(shards: import("./types.js").Shard[], ranges: SlotRange[]) => import("./dom.js").View} */
export const ring = (shards, ranges) => {
  const chosen = shards.find((it) => it.shard === selected);
  /** @param {number} shard */
  const toggle = (shard) => () => {
    selected = selected === shard ? null : shard;
    redraw();
  };
  const paths = shards.map(({ shard, leader }) => {
    const paint = { "--colour": colour(shard), opacity: chosen && shard !== selected ? 0.12 : 1, onclick: toggle(shard) };
    const owned = ranges.filter((it) => it.shard === shard);
    return [
      h("path.owned", { d: arcs(owned, 76), ...paint }, h("title", {}, `Shard ${shard}`)),
      h("path", { d: arcs(ranges.filter((it) => it.target === shard), 95), ...paint }),
      leader === null && h("path", { d: arcs(owned, 57), "--colour": "var(--bad)" }),
    ];
  });
  return h("div.ring", {},
    h("figure", {},
      h("svg", { viewBox: "-100 -100 200 200", role: "img", "aria-label": `The slots of ${count(shards.length, "shard")}` }, paths),
      h("figcaption", {}, h("strong", {}, integer(chosen ? chosen.slots : SLOTS)), h("small", {}, chosen ? `slots of shard ${selected}` : "slots"))),
    h("div.stack", {},
      h("div.ring-legend", {}, shards.map(({ shard, slots, leader }) =>
        h("button", { key: shard, "aria-pressed": String(shard === selected), onclick: toggle(shard) },
          swatch(shard), `Shard ${shard}`, leader === null ? badge("bad", "No leader") : h("span.muted", {}, percent(slots / SLOTS))))),
      h("p.muted", {}, "Each key hashes to a slot. Slot 0 is at the top. Select a shard to see its slots.",
        ranges.some((it) => "target" in it) && " The outer band shows the shard that slots migrate to.",
        shards.some((it) => it.leader === null) && " The red inner band marks slots that are not served.")));
};

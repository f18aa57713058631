// The page Events, and the newest events on the overview.

import { explain, request } from "./api.js";
import { h } from "./dom.js";
import { clock, count, dateTime, integer, sentence, visible } from "./format.js";
import { redraw } from "./store.js";
import { badge, banner, card, empty, table, toggle } from "./widgets.js";

/**
 * @typedef {{id: number, time_unix_ms: number, kind: string, message: string, node: number, count: number,
 *   user: ?string, client: ?string, outcome?: string, detail?: string}} ClusterEvent
 * @typedef {{events: ClusterEvent[], events_of_kind_max: number, orders_hidden: boolean}} Events
 * @typedef {{page?: Events, failure?: string}} Fetched
 */

const RECENT = 5;
/** @type {Record<string, [string, import("./findings.js").Tone | "plain"]>} */
const KINDS = { election: ["Election", "warn"], node: ["Node", "plain"], move: ["Move", "good"], alarm: ["Alarm", "bad"], order: ["Order", "info"] };
/** @type {typeof KINDS} */
const OUTCOMES = {
  done: ["Done", "good"], accepted: ["Accepted", "info"], dry_run: ["Dry run", "plain"],
  rejected: ["Rejected", "bad"], incomplete: ["Incomplete", "warn"], unknown: ["Outcome unknown", "warn"],
};

/** @type {{all: Fetched, recent: Fetched}} */
let fetched = { all: {}, recent: {} };
let shownKind = "";

export const forgetEvents = () => {
  fetched = { all: {}, recent: {} };
};

/** @type {(into: Fetched, query: string) => Promise<void>} */
const load = async (into, query) => {
  await request(`admin/events${query}`).then(
    (page) => Object.assign(into, { page, failure: "" }),
    (error) => Object.assign(into, { failure: `The events could not be read. ${explain(error, "+info")}` }));
  redraw();
};

export const loadEvents = () => load(fetched.all, "");
export const loadRecentEvents = () => load(fetched.recent, `?count=${RECENT}`);

/** @param {string} outcome */
const outcomeBadge = (outcome) => {
  const [name, tone] = OUTCOMES[outcome] || OUTCOMES.unknown;
  return badge(tone, name);
};

/** @param {ClusterEvent} event */
const row = ({ id, time_unix_ms, kind, message, node, count: repeats, user, client, outcome = "unknown", detail }) => {
  const [name, tone] = KINDS[kind] || ["Other", "plain"];
  const day = dateTime(time_unix_ms).slice(0, 10);
  return { key: id, cells: [
    [clock(time_unix_ms), !dateTime(Date.now()).startsWith(day) && h("small", {}, day)],
    badge(tone, name),
    [
      sentence(visible(message)), kind === "order" && [" ", outcomeBadge(outcome)],
      repeats > 1 && [" ", badge("plain", count(repeats, "time"))], detail && h("small", {}, sentence(visible(detail))),
    ],
    user !== null && [h("span.clipped", {}, visible(user)), h("small", {}, client && `${client}, `, `via node ${node}`)],
  ] };
};

/** @param {ClusterEvent[]} events */
const eventTable = (events) => (events.length === 0 ? empty("No event") : h("div.events", {}, table(["Time", "Kind", "Event", "Asked by"], events.map(row))));

export const recentEvents = () => {
  const { page, failure } = fetched.recent;
  return [failure && banner("warn", failure), page && card("Recent events", h("a", { href: "#events" }, "All events"), eventTable(page.events))];
};

/** @type {(kind: string, title: string) => import("./dom.js").View} */
const filter = (kind, title) => toggle(title, kind === shownKind, () => {
  shownKind = kind;
  redraw();
});

export const eventsPage = () => {
  const { page, failure } = fetched.all;
  const events = page ? page.events.filter((it) => !shownKind || it.kind === shownKind) : [];
  return [
    failure && banner("warn", failure),
    page && [
      page.orders_hidden && banner("info", "Orders are hidden. They need a user with +@admin."),
      card(count(events.length, "event"), h("div.row", {}, filter("", "All"), Object.entries(KINDS).map(([kind, [name]]) => filter(kind, `${name}s`))),
        eventTable(events)),
      h("p.muted", {}, `Every node keeps the newest ${integer(page.events_of_kind_max)} events of each kind in memory. `,
        "Accepted means that the work continued after the answer. An order with an unknown outcome may have taken effect."),
    ],
  ];
};

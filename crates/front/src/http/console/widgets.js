// The building blocks of the pages.

import { h } from "./dom.js";

/**
 * @typedef {import("./dom.js").View} View
 * @typedef {import("./findings.js").Tone} Tone
 */

const EFFECTS_NAMED = 4;
const CIRCLE = "M12 3a9 9 0 1 0 0 18a9 9 0 1 0 0-18";
/** Strokes on a grid of 24. Each tone has its own shape, for readers who cannot tell the colours apart. */
const ICONS = {
  good: `${CIRCLE}M8 12.5l3 3l5-6`,
  info: `${CIRCLE}M12 11v5M12 8v.1`,
  warn: "M12 3.5l9.5 16.5h-19zM12 10v4M12 17v.1",
  bad: `${CIRCLE}M9 9l6 6M15 9l-6 6`,
  overview: "M4 4h7v7H4zM15 4h5v7h-5zM4 15h5v5H4zM13 15h7v5h-7z",
  metrics: "M3 13h4l3-8l4 14l3-6h4",
  nodes: "M4 4h16v6H4zM4 14h16v6H4zM7.5 7h.1M7.5 17h.1",
  shards: `${CIRCLE}v9l7 5.5M12 12l-7 5.5`,
  moves: "M4 8h16l-4-4M20 16H4l4 4",
  alarms: "M4 17h16l-2-3v-4a6 6 0 0 0-12 0v4zM10 21h4",
  slowlog: `${CIRCLE}M12 7v5l3 2`,
  top: "M4 5h16M4 12h10M4 19h5",
  hotkeys: "M12 3c1 5 6 7 6 12a6 6 0 0 1-12 0c0-2 1-4 2-5l2 2c1-3 2-5 2-9z",
  events: "M4 6h.1M4 12h.1M4 18h.1M9 6h11M9 12h11M9 18h7",
  locks: "M5 11h14v9H5zM8 11V8a4 4 0 0 1 8 0v3",
  browse: "M3 5h7l2 3h9v11H3z",
  keys: "M10 4a6 6 0 1 0 0 12a6 6 0 1 0 0-12M14.5 14.5L20 20",
};
/** @typedef {keyof typeof ICONS} IconName */

/** @type {(name: IconName) => View} */
export const icon = (name) => h("svg.icon", { viewBox: "0 0 24 24", "aria-hidden": true }, h("path", { d: ICONS[name] }));

export const brand = () => h("div.brand", {}, h("img", { src: "console/icon.svg", alt: "", width: 28, height: 28 }), "raftcache");

/**
 * The colour of the series or shard with this number.
 * @type {(number: number) => string}
 */
export const colour = (number) => (number < 8 ? `var(--series-${number})` : `hsl(${(number * 137.5) % 360} 55% 56%)`);

/** @type {(number: number) => View} */
export const swatch = (number) => h("span.swatch", { "--colour": colour(number) });

/** @type {(tone: Tone | "plain", text: View) => View} */
export const badge = (tone, text) => h(`span.badge.${tone}`, {}, text);

/** @type {(tone: Tone, ...content: View[]) => View} */
export const banner = (tone, ...content) => h(`div.banner.${tone}`, { role: tone === "good" ? "status" : "alert" }, icon(tone), h("div", {}, content));

/** @type {(title: View, aside: View, ...content: View[]) => View} */
export const card = (title, aside, ...content) => h("section.card", {}, h("header", {}, h("h2", {}, title), h("div.muted", {}, aside)), content);

/** @type {(title: string, hint?: string) => View} */
export const empty = (title, hint) => h("p.empty", {}, h("strong", {}, title), hint);

/**
 * `label` tells the buttons of different rows apart.
 * @type {(text: string, onclick: () => unknown, label?: string) => View}
 */
export const button = (text, onclick, label) => h("button", { type: "button", onclick, "aria-label": label }, text);

/** @type {(text: string, pressed: boolean, onclick: () => unknown) => View} */
export const toggle = (text, pressed, onclick) => h("button", { type: "button", onclick, "aria-pressed": String(pressed) }, text);

/** @type {(label: string, control: View) => View} */
export const field = (label, control) => h("label.field", {}, h("span", {}, label), control);

/** @type {(label: string, value: number, max: number) => View} */
export const progress = (label, value, max) => h("progress", { "aria-label": label, value, max: max || 1 });

/** @type {(pairs: [string, View][]) => View} */
export const facts = (pairs) => h("dl.facts", {}, pairs.map(([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, value))));

/**
 * A heading that begins with `>` aligns its column to the right. On a narrow screen, each cell shows its heading.
 * @type {(headings: string[], rows: {key: string | number, cells: View[]}[]) => View}
 */
export const table = (headings, rows) => {
  const columns = headings.map((it) => ({ name: it.replace(">", ""), align: it.startsWith(">") ? ".right" : "" }));
  return h("div.scroll", {}, h("table", {},
    h("thead", {}, h("tr", {}, columns.map(({ name, align }) => h(`th${align}`, { scope: "col" }, name)))),
    h("tbody", {}, rows.map(({ key, cells }) =>
      h("tr", { key }, columns.map(({ name, align }, at) => h(`td${align}`, { "data-name": name }, cells[at])))))));
};

/** @type {(finding: import("./findings.js").Finding, aside?: View) => View} */
export const findingItem = ({ tone, title, detail, advice, runbook, effects = [] }, aside) => h(`li.finding.${tone}`, { key: title },
  icon(tone),
  h("div", {}, h("h3", {}, title), h("p.muted", {}, detail), aside),
  h("div", {},
    h("p", {}, advice.split("`").map((part, at) => (at % 2 ? h("code", {}, part) : part))),
    runbook && h("small", {}, `Runbook: ${runbook}`)),
  effects.length > 0 && h("details.effects", {},
    h("summary", {}, `As a result: ${effects.slice(0, EFFECTS_NAMED).map((it) => it.title).join(" · ")}`,
      effects.length > EFFECTS_NAMED && ` · and ${effects.length - EFFECTS_NAMED} more`),
    h("ul", {}, effects.map((it) => h("li", {}, h("strong", {}, `${it.title}. `), it.detail)))));

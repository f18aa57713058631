// The frame around each page: navigation, health, and the age of the figures.

import { focus, h } from "./dom.js";
import { findings, verdict } from "./findings.js";
import { clock, duration } from "./format.js";
import { latest } from "./history.js";
import { isStale, store, update } from "./store.js";
import { badge, banner, brand, button, empty, icon } from "./widgets.js";

/**
 * @typedef {object} Page
 * @property {import("./widgets.js").IconName} id
 * @property {string} title
 * @property {(status: import("./types.js").Status) => import("./dom.js").View} view
 * @property {(status: import("./types.js").Status) => number} [problems] Shown in the navigation.
 * @property {(opened: boolean) => Promise<void>} [load] Runs when the page opens, and with each poll.
 */

/**
 * Old figures say nothing about the health now.
 * @type {() => {tone: import("./findings.js").Tone | "plain", word: string}}
 */
export const currentHealth = () =>
  store.status && !isStale() ? verdict(store.status, findings(store.status, latest())) : { tone: "plain", word: "Health unknown" };

/** @type {(page: Page, open: Page) => import("./dom.js").View} */
const link = (page, open) => {
  const { status, placement, replicaCount } = store;
  const problems = status && page.problems ? page.problems(status) : 0;
  const moving = page.id === "moves" && placement && replicaCount && placement.moves.length + placement.slots.left + replicaCount.left > 0;
  return h("a", { href: `#${page.id}`, "aria-current": page === open && "page" },
    icon(page.id), page.title, problems > 0 && badge("bad", problems), moving && badge("info", "active"));
};

/** @param {import("./types.js").Status} status */
const staleBanner = (status) => {
  const since = h("strong", {}, `These figures are stale: they are from ${clock(store.updatedMs)}. `);
  if (store.paused) return banner("info", since, "Updates are paused.");
  const others = status.nodes.filter((it) => it.node !== status.answered_by && it.error === null).slice(0, 4);
  return banner("warn", since, store.failure || "The node is slow to answer.", " The console keeps trying.",
    others.length > 0 && h("p.row", {}, "Consoles of other nodes:", others.map((it) =>
      h("a", { href: `${location.protocol}//${it.http_addr}/console` }, it.http_addr))));
};

/** @param {Page} page */
const header = (page) => {
  const { tone, word } = currentHealth();
  const age = isStale() ? `Updated ${duration(Date.now() - store.updatedMs)} ago` : "Live";
  return h("header.row.apart", {},
    h("h1", { tabindex: -1 }, page.title),
    h("div.row", {},
      h("span", { role: "status" }, badge(tone, word)),
      store.status && h(`span.freshness.${isStale() ? "warn" : "good"}`, {}, age),
      button(store.paused ? "Resume" : "Pause", () => update({ paused: !store.paused })),
      // Loading the page again drops the password and everything that was read with it.
      store.user && button(`Sign out ${store.user}`, () => location.reload()),
      !store.user && store.status && store.status.has_users && button("Sign in", () => update({ signingIn: true }))));
};

/** @type {(pages: Page[], page: Page) => import("./dom.js").View} */
export const shell = (pages, page) => {
  const { status, failure, placementFailure, notice } = store;
  return h("div.shell", {},
    h("button.skip", { onclick: () => focus("h1") }, "Skip to the content"),
    h("aside", {}, brand(), h("nav", {}, pages.map((it) => link(it, page))),
      status && h("footer", {},
        h("small", { title: status.cluster_id }, `Cluster ${status.cluster_id.slice(0, 8)}`),
        h("small", {}, `As seen by node ${status.answered_by}`))),
    h("main.stack", {},
      header(page),
      status && isStale() && staleBanner(status),
      !failure && placementFailure && banner("warn", `The ring and the moves are stale. ${placementFailure}`),
      notice && banner("good", notice),
      !status && (failure ? banner("bad", failure, " The console keeps trying.") : empty("Asking the nodes…")),
      status && h(isStale() && !store.paused ? "div.stack.stale" : "div.stack", { key: page.id }, page.view(status))));
};

// The entry point: lists the pages, and draws the one that the address names.

import { alarmsPage } from "./alarms.js";
import { focus, patch } from "./dom.js";
import { eventsPage, loadEvents, loadRecentEvents } from "./events.js";
import { ofNodeAlarms } from "./findings.js";
import { hotKeysPage, loadHotKeys } from "./hot_keys.js";
import { browsePage } from "./key_browser.js";
import { keysPage } from "./keys.js";
import { loadLocks, locksPage } from "./locks.js";
import { metricsPage } from "./metrics.js";
import { movesPage } from "./moves.js";
import { nodesPage } from "./nodes.js";
import { orderDialog } from "./order_dialog.js";
import { overviewPage } from "./overview.js";
import { poll } from "./poll.js";
import { shardsPage } from "./shards.js";
import { currentHealth, shell } from "./shell.js";
import { signInPage } from "./sign_in.js";
import { loadSlowLog, slowLogPage } from "./slow_log.js";
import { isStale, store, update } from "./store.js";
import { loadTop, topPage } from "./top.js";

/** @type {import("./shell.js").Page[]} */
const PAGES = [
  { id: "overview", title: "Overview", view: overviewPage, load: loadRecentEvents },
  { id: "events", title: "Events", view: eventsPage, load: loadEvents },
  { id: "nodes", title: "Nodes", view: nodesPage, problems: ({ nodes }) => nodes.filter((it) => !it.ready).length },
  { id: "shards", title: "Shards", view: shardsPage, problems: ({ shards }) => shards.filter((it) => it.leader === null).length },
  { id: "metrics", title: "Metrics", view: metricsPage },
  { id: "moves", title: "Moves", view: movesPage },
  { id: "alarms", title: "Alarms", view: alarmsPage, problems: (status) => status.alarms.length + ofNodeAlarms(status).length },
  { id: "top", title: "Top", view: topPage, load: loadTop },
  { id: "slowlog", title: "Slow log", view: slowLogPage, load: loadSlowLog },
  { id: "hotkeys", title: "Hot keys", view: hotKeysPage, load: loadHotKeys },
  { id: "locks", title: "Locks", view: locksPage, load: loadLocks },
  { id: "browse", title: "Browse", view: browsePage },
  { id: "keys", title: "Keys", view: keysPage },
];

const openPage = () => PAGES.find((page) => `#${page.id}` === location.hash) || PAGES[0];

/** @param {boolean} opened */
const loadPage = async (opened) => {
  const { load } = openPage();
  if (load && !store.signingIn) await load(opened);
};

let showsSignIn = false;

const draw = () => {
  patch(document.body, [store.signingIn ? signInPage() : shell(PAGES, openPage()), orderDialog()]);
  document.title = `${store.signingIn ? "Sign in" : `${currentHealth().word} · ${openPage().title}`} · raftcache`;
  if (showsSignIn !== store.signingIn) focus(store.signingIn ? "input" : "h1");
  showsSignIn = store.signingIn;
};

window.addEventListener("redraw", draw);
window.addEventListener("hashchange", () => {
  update({ notice: "" });
  focus("h1");
  loadPage(true);
});
// Figures also age while a request hangs.
setInterval(() => isStale() && draw(), 1000);
document.body.replaceChildren();
draw();
poll(() => loadPage(false));

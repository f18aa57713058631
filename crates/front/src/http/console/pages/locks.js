// The page Locks: lists the held locks, and breaks one.

import { explain, request } from "./api.js";
import { h, submitted } from "./dom.js";
import { count, duration, integer } from "./format.js";
import { openOrder } from "./order_dialog.js";
import { redraw } from "./store.js";
import { banner, button, card, empty, field, table } from "./widgets.js";

/** @typedef {{key: string, key_base64: string, database: number, owner: ?string, token: string, ttl_ms: number}} LockRow */

/**
 * Each search has its own object, so a late answer cannot pass for that of another.
 * @typedef {object} Search
 * @property {string} prefix
 * @property {string[]} cursors Of the pages up to the one that is shown, without the first.
 * @property {{locks: LockRow[], cursor: ?string}} [page]
 * @property {string} [failure]
 */

/** @type {Search} */
let current = { prefix: "", cursors: [] };

export const forgetLocks = () => {
  current = { prefix: "", cursors: [] };
};

/**
 * After a failure only `opened` asks again, because each refused request counts as a denial.
 * @param {boolean} opened
 */
export const loadLocks = async (opened) => {
  const search = current;
  if (search.failure && !opened) return;
  const query = new URLSearchParams([["prefix", search.prefix], ...search.cursors.slice(-1).map((it) => ["cursor", it])]);
  await request(`admin/locks?${query}`).then(
    (page) => Object.assign(search, { page, failure: "" }),
    (error) => Object.assign(search, { page: undefined, failure: explain(error, "+@admin") }));
  redraw();
};

/** @type {(prefix: string, cursors: string[]) => Promise<void>} */
const show = (prefix, cursors) => {
  current = { prefix, cursors };
  return loadLocks(true);
};

/**
 * The token spares whoever has taken the lock since it was listed.
 * @param {LockRow} lock
 */
const breakLock = ({ key, key_base64, database, owner, token }) => openOrder({
  title: `Break the lock with token ${token}`, verb: "Break", path: "admin/locks/break", body: { key_base64, database, token },
  effect: `${owner} loses ${key}: its renewals and fenced writes fail at once. The next owner gets the lock after 2 seconds.`,
  refusal: ({ broken }) => (broken ? "" : "This token no longer holds the lock."),
});

/** @param {string} text */
const name = (text) => h("code.clipped", { title: text }, text);

/** @param {LockRow[]} locks */
const lockTable = (locks) => table(["Key", ">Database", "Owner", ">Token", ">Time left", ">Action"], locks.map((lock) => ({
  key: `${lock.database} ${lock.key_base64}`,
  cells: [
    name(lock.key || "(empty key)"), integer(lock.database), lock.owner === null ? "Hidden" : name(lock.owner), lock.token, duration(lock.ttl_ms),
    lock.owner !== null && button("Break", () => breakLock(lock), `Break ${lock.key}`),
  ],
})));

export const locksPage = () => {
  const { prefix, cursors, page, failure } = current;
  const next = page ? page.cursor : null;
  return [
    failure && banner("bad", h("div.row.apart", {}, failure, button("Try again", () => loadLocks(true)))),
    card("Held locks",
      page && h("div.row", {}, count(page.locks.length, "lock"),
        cursors.length > 0 && button("Previous", () => show(prefix, cursors.slice(0, -1))),
        next !== null && button("Next", () => show(prefix, [...cursors, next]))),
      h("form.body.row.lookup", { onsubmit: submitted((fields) => show(fields.prefix, [])) },
        field("Key prefix", h("input", { name: "prefix", value: prefix, autocomplete: "off", autocapitalize: "off", spellcheck: "false" })),
        h("button.primary", {}, "Filter")),
      page && (page.locks.length > 0 ? lockTable(page.locks) : empty("No lock is held"))),
    h("p.muted", {}, "These are the locks of Lock and LOCK.ACQUIRE. You see the keys that you may read, and the owners of those that you may break."),
  ];
};

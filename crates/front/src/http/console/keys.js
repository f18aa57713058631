// The page Keys: looks up one key.

import { ApiError, explain, request } from "./api.js";
import { bytesOf, collectionView, readCollection } from "./collections.js";
import { h, submitted } from "./dom.js";
import { bytes, clock, dateTime, integer, visible } from "./format.js";
import { asText, hex, hexDump, parseKey, slotOf, toBase64, utf8 } from "./key_bytes.js";
import { redraw, store } from "./store.js";
import { banner, card, empty, facts, field } from "./widgets.js";

/**
 * @typedef {{version_str: string, value_bytes: number, expires_at_ms?: ?number}} Meta
 * @typedef {{meta: Meta, value: ?Uint8Array, collection: ?import("./collections.js").Collection, note: string}} Entry
 */

const PREVIEW_BYTES = 16384;

/** @type {{key?: Uint8Array, entry?: ?Entry, readAt?: string, failure?: string, busy?: boolean}} */
let lookup = {};

export const forgetKey = () => {
  lookup = {};
};

/**
 * The key travels in a body: browsers resolve `..` in a path even if it is escaped, and nginx refuses `%00`.
 * GETRANGE bounds the value and returns it as a string, so a number in it is not rounded.
 * @type {(key: Uint8Array, consistency: string) => Promise<?Entry>}
 */
const read = async (key, consistency) => {
  /** @type {() => Promise<?Meta>} */
  const inspect = async () => {
    const { results: [result] } = await request("cache/batch", { operations: [{ op: "exists", key_base64: toBase64(key) }], consistency });
    if (result.status === 404) return null;
    if (result.status !== 200) throw new ApiError(result);
    return result;
  };
  const meta = await inspect();
  if (!meta) return null;
  /** @type {import("./collections.js").Call} */
  const call = async (command, ...rest) => {
    const args = [utf8(command), key, ...rest.map((it) => utf8(String(it)))];
    return (await request("call", { args_base64: args.map(toBase64), consistency })).reply;
  };
  const reply = await call("GETRANGE", 0, PREVIEW_BYTES - 1);
  const collection = /^WRONGTYPE/.test(reply.error) ? await readCollection(call) : null;
  const { error } = collection || reply;
  if (error) return { meta, value: null, collection, note: `The value cannot be shown: ${error}` };
  const after = await inspect();
  const note = after && after.version_str === meta.version_str ? "" : "The key changed during the lookup. The value may be of another version.";
  return { meta, value: collection ? null : bytesOf(reply), collection, note };
};

/** @param {Record<string, string>} fields */
const lookUp = async ({ key: text, encoding, stale }) => {
  // A later lookup replaces this object, so a slow answer cannot overwrite a newer one.
  const own = (lookup = { busy: true });
  redraw();
  try {
    const key = parseKey(text, encoding);
    const entry = await read(key, stale ? "stale" : "linearizable");
    Object.assign(own, { busy: false, key, entry, readAt: `${stale ? "Stale read" : "Read"} at ${clock(Date.now())}` });
  } catch (error) {
    Object.assign(own, { busy: false, failure: explain(error, "+ttl, +getrange and read access to the key, and +@read for a collection") });
  }
  redraw();
};

/** @type {(entry: Entry) => [string, string][]} */
const typeFacts = ({ value, collection }) => {
  if (collection) return [["Type", collection.type.title], ["Length", integer(collection.length)]];
  return value ? [["Type", "String"]] : [];
};

/** @type {(meta: Meta, value: Uint8Array) => import("./dom.js").View} */
const valueView = (meta, value) => {
  const cut = meta.value_bytes > PREVIEW_BYTES, text = asText(value, cut);
  const isText = text !== null && !text.includes("\0");
  return [
    value.length > 0 && h(isText ? "pre.text" : "pre", { tabindex: 0 }, isText ? visible(text) : hexDump(value)),
    cut && h("p.muted", {}, `These are the first ${bytes(PREVIEW_BYTES)}.`),
  ];
};

/** @param {Uint8Array} key */
const result = (key) => {
  const { entry, readAt } = lookup, slot = slotOf(key);
  const range = store.placement && store.placement.ranges.find((it) => it.last >= slot);
  const place = range ? `${slot}, in shard ${range.shard}` : String(slot);
  return card(h("code", {}, visible(asText(key, false) || hex(key))), readAt, !entry
    ? empty("No such key", `Its slot is ${place}.`)
    : h("div.body.stack", {}, facts([
      ...typeFacts(entry),
      ["Size", bytes(entry.meta.value_bytes)],
      ["Version", entry.meta.version_str],
      ["Expires", entry.meta.expires_at_ms ? dateTime(entry.meta.expires_at_ms) : "Never"],
      ["Slot", place],
    ]),
    entry.note && banner("warn", entry.note),
    entry.value && valueView(entry.meta, entry.value),
    entry.collection && collectionView(entry.collection)));
};

export const keysPage = () => [
  card("Look up a key", "Database 0", h("form.body.stack", { onsubmit: submitted(lookUp) },
    h("div.row.lookup", {},
      field("Key", h("input", { name: "key", required: true, autocomplete: "off", autocapitalize: "off", spellcheck: "false", placeholder: "user:42" })),
      field("Written as", h("select", { name: "encoding" }, ["Text", "Hex", "Base64"].map((it) => h("option", {}, it)))),
      h("button.primary", {}, "Look up")),
    h("label.muted", {}, h("input", { type: "checkbox", name: "stale" }), "Allow a stale value. This needs no quorum if the node has a replica."))),
  h("div", { "aria-live": "polite" },
    lookup.busy && empty("Reading…"),
    lookup.failure && banner("bad", lookup.failure),
    lookup.key && result(lookup.key)),
];

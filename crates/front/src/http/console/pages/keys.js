// The page Keys: looks up one key.

import { explain, request } from "./api.js";
import { bytesOf, collectionView, readCollection } from "./collections.js";
import { h, submitted } from "./dom.js";
import { bytes, clock, dateTime, integer, visible } from "./format.js";
import { asText, hex, hexDump, keyText, parseKey, slotOf, toBase64, utf8 } from "./key_bytes.js";
import { redraw, store } from "./store.js";
import { banner, card, empty, facts, field } from "./widgets.js";

/**
 * @typedef {{version_str: string, value_bytes: number, expires_at_ms?: ?number}} Meta
 * @typedef {{meta: Meta, value: ?Uint8Array, collection: ?import("./collections.js").Collection, note: string, isDocument: boolean}} Entry
 */

const PREVIEW_BYTES = 16384;
/** JSON.GET has no range, so the browser receives a whole document. */
const DOCUMENT_BYTES_MAX = 32 << 20;
/** Indentation can make a text a hundred times as long. */
const INDENTED_BYTES_MAX = 256 << 10;
const DATABASES = 16;

/** @type {{fields?: Record<string, string>, key?: Uint8Array, entry?: ?Entry, readAt?: string, failure?: string, busy?: boolean}} */
let lookup = {};

export const forgetKey = () => {
  lookup = {};
};

/** @type {(call: import("./collections.js").Call, size: number) => Promise<any>} */
const readDocument = async (call, size) => {
  if (size > DOCUMENT_BYTES_MAX) return { error: `it takes more than ${bytes(DOCUMENT_BYTES_MAX)}. Use JSON.GET with a path.` };
  return size > INDENTED_BYTES_MAX ? call("JSON.GET") : call("JSON.GET", "INDENT", "  ", "NEWLINE", "\n", "SPACE", " ");
};

/**
 * The key travels in a body: browsers resolve `..` in a path even if it is escaped, and nginx refuses `%00`.
 * GETRANGE bounds the value and returns it as a string, so a number in it is not rounded.
 * @type {(key: Uint8Array, database: number, stale: boolean) => Promise<?Entry>}
 */
const read = async (key, database, stale) => {
  /** @type {() => Promise<?Meta>} */
  const inspect = async () => (await request("keys/inspect", { key_base64: toBase64(key), database, stale })).found;
  const meta = await inspect();
  if (!meta) return null;
  /** @type {import("./collections.js").Call} */
  const call = async (command, ...rest) => {
    const args = [utf8(command), key, ...rest.map((it) => utf8(String(it)))];
    return (await request("call", { args_base64: args.map(toBase64), database, ...(stale ? { consistency: "stale" } : { no_touch: true }) })).reply;
  };
  const start = await call("GETRANGE", 0, PREVIEW_BYTES - 1);
  const type = /^WRONGTYPE/.test(start.error) ? (await call("TYPE")).status : "string";
  const isDocument = type === "ReJSON-RL";
  const reply = isDocument ? await readDocument(call, meta.value_bytes) : start;
  if (reply.null) return null;
  const collection = await readCollection(call, type);
  const { error } = collection || reply;
  if (error) return { meta, value: null, collection, isDocument, note: `The value cannot be shown: ${error}` };
  const after = await inspect();
  const note = after && after.version_str === meta.version_str ? "" : "The key changed during the lookup. The value may be of another version.";
  return { meta, value: collection ? null : bytesOf(reply), collection, isDocument, note };
};

/** @param {Record<string, string>} fields */
const lookUp = async (fields) => {
  const { key: text, encoding, database, stale } = fields;
  // A later lookup replaces this object, so a slow answer cannot overwrite a newer one.
  const own = (lookup = { fields, busy: true });
  redraw();
  try {
    const key = parseKey(text, encoding);
    const entry = await read(key, Number(database), Boolean(stale));
    Object.assign(own, { busy: false, key, entry, readAt: `${stale ? "Stale read" : "Read"} in database ${database} at ${clock(Date.now())}` });
  } catch (error) {
    Object.assign(own, { busy: false, failure: explain(error, "+ttl, +getrange and read access to the key, +@read for a collection, and +select outside database 0") });
  }
  redraw();
};

/** @type {(key: Uint8Array, database: number) => Promise<void>} */
export const openKey = (key, database) => {
  const isText = asText(key, false) === keyText(key);
  location.hash = "#keys";
  return lookUp({ key: isText ? keyText(key) : hex(key), encoding: isText ? "Text" : "Hex", database: String(database) });
};

/** @param {number} selected */
export const databaseField = (selected) => field("Database",
  h("select", { name: "database" }, Array.from({ length: DATABASES }, (_, it) => h("option", { selected: it === selected }, it))));

/** @type {(entry: Entry) => [string, string][]} */
const typeFacts = ({ value, collection, isDocument }) => {
  if (isDocument) return [["Type", "JSON"]];
  if (collection) return [["Type", collection.type.title], ["Length", integer(collection.length)]];
  return value ? [["Type", "String"]] : [];
};

/** @type {(size: number, value: Uint8Array) => import("./dom.js").View} */
const valueView = (size, value) => {
  const cut = size > PREVIEW_BYTES, text = asText(value, cut);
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
  return card(h("code", {}, keyText(key) || "(empty key)"), readAt, !entry
    ? empty("No such key", `Its slot is ${place}.`)
    : h("div.body.stack", {}, facts([
      ...typeFacts(entry),
      ["Value size", bytes(entry.meta.value_bytes)],
      ["Version", entry.meta.version_str],
      ["Expires", entry.meta.expires_at_ms ? dateTime(entry.meta.expires_at_ms) : "Never"],
      ["Slot", place],
    ]),
    entry.note && banner("warn", entry.note),
    entry.value && valueView(entry.isDocument ? entry.value.length : entry.meta.value_bytes, entry.value.subarray(0, PREVIEW_BYTES)),
    entry.collection && collectionView(entry.collection)));
};

/** @param {Record<string, string>} fields */
const form = ({ key, encoding, database }) =>
  card("Look up a key", h("a", { href: "#browse" }, "Browse by pattern"), h("form.body.stack", { onsubmit: submitted(lookUp) },
    h("div.row.lookup", {},
      field("Key", h("input", { name: "key", value: key, autocomplete: "off", autocapitalize: "off", spellcheck: "false", placeholder: "user:42" })),
      field("Written as", h("select", { name: "encoding" }, ["Text", "Hex", "Base64"].map((it) => h("option", { selected: it === encoding }, it)))),
      databaseField(Number(database)),
      h("button.primary", {}, "Look up")),
    h("label.muted", {}, h("input", { type: "checkbox", name: "stale" }), "Allow a stale value. This needs no quorum if the node has a replica.")));

export const keysPage = () => [
  form(lookup.fields || {}),
  h("div", { "aria-live": "polite" },
    lookup.busy && empty("Reading…"),
    lookup.failure && banner("bad", lookup.failure),
    lookup.key && result(lookup.key)),
];

// Reads and shows the first elements of a hash, list, set, sorted set or stream, and the properties of a Bloom filter.

import { h } from "./dom.js";
import { count, integer, visible } from "./format.js";
import { asText, fromBase64, hex, utf8 } from "./key_bytes.js";
import { table } from "./widgets.js";

/**
 * `Call` runs a command on the key, and gives its reply as `POST /call` does.
 * @typedef {(command: string, ...args: (string | number)[]) => Promise<any>} Call
 * @typedef {{title: string, headings: string[], length: string, first: (call: Call, count: number) => Promise<any>, rows: (items: any[]) => string[][], isSummary?: boolean}} Type
 * @typedef {{type: Type, length: ?number, rows: string[][], error?: string}} Collection
 */

const PREVIEW_ELEMENTS = 50;
const PREVIEW_FIELDS = 20;
const ELEMENT_BYTES = 256;

/** @type {(reply: any) => Uint8Array} */
export const bytesOf = (reply) => ("value_base64" in reply ? fromBase64(reply.value_base64) : utf8(reply.value));

/** @type {(reply: any) => string} */
const text = (reply) => {
  const all = bytesOf(reply), start = all.subarray(0, ELEMENT_BYTES), cut = all.length > ELEMENT_BYTES;
  const decoded = asText(start, cut);
  return (decoded === null ? `hex ${hex(start)}` : visible(decoded)) + (cut ? "…" : "");
};

/** @type {(items: any[]) => string[][]} */
const pairs = (items) => Array.from({ length: items.length / 2 }, (_, at) => items.slice(2 * at, 2 * at + 2).map(text));

/** @type {(items: any[]) => string} */
const entryFields = (items) => {
  const lines = pairs(items.slice(0, 2 * PREVIEW_FIELDS)).map((pair) => pair.join(": "));
  const rest = items.length / 2 - lines.length;
  return lines.join("\n") + (rest > 0 ? `\n… and ${count(rest, "more field")}` : "");
};

/**
 * By the reply of TYPE.
 * @type {Record<string, Type>}
 */
const TYPES = {
  hash: {
    title: "Hash", headings: ["Field", "Value"], length: "HLEN",
    first: (call, n) => call("HSCAN", 0, "COUNT", n),
    rows: ([, page]) => pairs(page.array),
  },
  list: {
    title: "List", headings: ["Index", "Element"], length: "LLEN",
    first: (call, n) => call("LRANGE", 0, n - 1),
    rows: (items) => items.map((it, at) => [String(at), text(it)]),
  },
  set: {
    title: "Set", headings: ["Member"], length: "SCARD",
    first: (call, n) => call("SSCAN", 0, "COUNT", n),
    rows: ([, page]) => Array.from(page.array, (it) => [text(it)]),
  },
  zset: {
    title: "Sorted set", headings: ["Member", "Score"], length: "ZCARD",
    first: (call, n) => call("ZRANGE", 0, n - 1, "WITHSCORES"),
    rows: (items) => items.map(({ array: [member, score] }) => [text(member), String(score.double)]),
  },
  stream: {
    title: "Stream", headings: ["ID", "Fields"], length: "XLEN",
    first: (call, n) => call("XRANGE", "-", "+", "COUNT", n),
    rows: (items) => items.map(({ array: [id, fields] }) => [text(id), entryFields(fields.array)]),
  },
  "MBbloom--": {
    title: "Bloom filter", headings: ["Property", "Value"], length: "BF.CARD", isSummary: true,
    first: (call) => call("BF.INFO"),
    rows: (items) => items.map(([name, value]) => [name.status, value.null ? "None" : integer(value.integer)]),
  },
};

/**
 * Null if the key is no collection.
 * @type {(call: Call, typeName: string) => Promise<?Collection>}
 */
export const readCollection = async (call, typeName) => {
  const type = TYPES[typeName];
  if (!type) return null;
  const length = await call(type.length);
  let first = await type.first(call, PREVIEW_ELEMENTS);
  // Long elements can exceed the limit of one reply.
  if (first.error) first = await type.first(call, 1);
  const error = length.error || first.error;
  return { type, length: length.error ? null : length.integer, rows: error ? [] : type.rows(first.array || first.map).slice(0, PREVIEW_ELEMENTS), error };
};

/** @param {Collection} collection */
export const collectionView = ({ type, length, rows }) => rows.length > 0 && h("div.elements.stack", {},
  table(type.headings, rows.map((cells, key) => ({ key, cells: cells.map((it) => h("code", {}, it)) }))),
  !type.isSummary && rows.length < Number(length) && h("p.muted", {}, `The first ${integer(rows.length)} of ${integer(length)} elements.`));

// Sums up the keys of a scan in bounded memory. Pure.

import { fromBase64, toBase64, utf8 } from "./key_bytes.js";

/**
 * @typedef {{key?: string, key_base64?: string, type: string, bytes: number, expires_at_ms: ?number}} ListedKey
 * @typedef {{name: Uint8Array, type: string, bytes: number, expiresMs: ?number}} KeyRow
 * @typedef {{keys: number, bytes: number}} Totals
 * @typedef {Totals & {name: Uint8Array}} Prefix
 * @typedef {ReturnType<typeof newTally>} Tally
 */

const TOP = 10;
export const PREFIXES_MAX = 10000;
const LISTED_MAX = 1000;
const COLON = 0x3a;

/**
 * A prefix ends at the first colon after the literal start of the pattern, so `user:*` is split into `user:1:` and `user:2:`.
 * @param {Uint8Array} pattern
 */
export const newTally = (pattern) => {
  let literalBytes = 0;
  for (let at = 0; at < pattern.length && !"*?[".includes(String.fromCharCode(pattern[at])); at += pattern[at] === 0x5c ? 2 : 1) literalBytes++;
  return {
    literalBytes,
    all: { keys: 0, bytes: 0 },
    withoutPrefix: { keys: 0, bytes: 0 },
    /** The keys of prefixes that came after the first `PREFIXES_MAX`. */
    untracked: { keys: 0, bytes: 0 },
    prefixes: /** @type {Map<string, Prefix>} */ (new Map()),
    largestPrefixes: /** @type {Prefix[]} */ ([]),
    largest: /** @type {KeyRow[]} */ ([]),
    listed: /** @type {KeyRow[]} */ ([]),
  };
};

/** @type {(tally: Tally, key: Uint8Array) => Totals} */
const groupOf = ({ literalBytes, prefixes, withoutPrefix, untracked }, key) => {
  const name = key.slice(0, key.indexOf(COLON, literalBytes) + 1), id = toBase64(name);
  if (name.length === 0) return withoutPrefix;
  if (!prefixes.has(id) && prefixes.size < PREFIXES_MAX) prefixes.set(id, { name, keys: 0, bytes: 0 });
  return prefixes.get(id) || untracked;
};

/** @type {<T extends {bytes: number}>(rows: T[]) => T[]} */
const top = (rows) => rows.sort((a, b) => b.bytes - a.bytes).slice(0, TOP);

/** @type {(tally: Tally, keys: ListedKey[]) => void} */
export const addKeys = (tally, keys) => {
  const rows = keys.map(({ key = "", key_base64, type, bytes, expires_at_ms }) =>
    ({ name: key_base64 ? fromBase64(key_base64) : utf8(key), type, bytes, expiresMs: expires_at_ms }));
  for (const row of rows) {
    for (const totals of [tally.all, groupOf(tally, row.name)]) {
      totals.keys += 1;
      totals.bytes += row.bytes;
    }
  }
  tally.listed.push(...rows.slice(0, LISTED_MAX - tally.listed.length));
  tally.largest = top([...tally.largest, ...rows]);
  tally.largestPrefixes = top([...tally.prefixes.values()]);
};

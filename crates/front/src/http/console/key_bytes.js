// Keys and values are bytes. This file converts them from and to text, and finds a key's slot.

import { visible } from "./format.js";

export const SLOTS = 16384;

/** @type {(text: string) => Uint8Array} */
export const utf8 = (text) => new TextEncoder().encode(text);

/** @type {(bytes: Uint8Array) => string} */
export const toBase64 = (bytes) => btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));

/** @type {(text: string) => Uint8Array} */
export const fromBase64 = (text) => Uint8Array.from(atob(text), (char) => char.charCodeAt(0));

/**
 * Throws if `text` is not in that encoding.
 * @type {(text: string, encoding: string) => Uint8Array}
 */
export const parseKey = (text, encoding) => {
  if (encoding === "Text") return utf8(text);
  if (encoding === "Hex") {
    const digits = text.replace(/0x|\\x|[\s:,]/gi, "");
    if (!/^([0-9a-f]{2})+$/i.test(digits)) throw new Error("The key is not hex. Write two digits for each byte, such as 00 ff.");
    return Uint8Array.from(digits.match(/../g) || [], (pair) => parseInt(pair, 16));
  }
  const digits = text.replace(/\s/g, "").replace(/=+$/, "").replace(/-/g, "+").replace(/_/g, "/");
  if (!/^[a-z0-9+/]+$/i.test(digits) || digits.length % 4 === 1) throw new Error("The key is not Base64.");
  return fromBase64(digits);
};

/**
 * Null if the bytes are not UTF-8. With `cut`, the last character may be incomplete.
 * @type {(bytes: Uint8Array, cut: boolean) => ?string}
 */
export const asText = (bytes, cut) => {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes, { stream: cut });
  } catch (error) {
    if (error instanceof TypeError) return null;
    throw error;
  }
};

/** @type {(bytes: Uint8Array) => string} */
export const hex = (bytes) => Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join(" ");

/** @type {(char: string) => string} */
const escaped = (char) => `\\x${hex(Uint8Array.of(char.charCodeAt(0)))}`;

/**
 * A key on one line. Control characters, and the upper bytes of a key that is not UTF-8, are `\xff`.
 * @type {(key: Uint8Array) => string}
 */
export const keyText = (key) => {
  const text = asText(key, false);
  if (text === null) return String.fromCharCode(...key).replace(/[^ -~]|\\/g, escaped);
  return visible(text.replace(/[^ -~\x80-\uffff]|\\(?=[xu])/g, escaped));
};

/**
 * A glob pattern, in which `\xff` stands for that very byte.
 * @type {(text: string) => Uint8Array}
 */
export const parsePattern = (text) => Uint8Array.from(text.split(/(\\x[0-9a-fA-F]{2}|\\\\)/).flatMap((part, at) =>
  (at % 2 === 1 && part[1] === "x" ? [0x5c, parseInt(part.slice(2), 16)] : [...utf8(part)])));

/**
 * The pattern of the keys that begin with `prefix`.
 * @type {(prefix: Uint8Array) => string}
 */
export const prefixPattern = (prefix) => {
  const text = asText(prefix, false);
  if (text !== null && text === keyText(prefix)) return `${text.replace(/[*?[\\]/g, "\\$&")}*`;
  return `${String.fromCharCode(...prefix).replace(/[^ -~]|[*?[\\]/g, escaped)}*`;
};

/** @type {(bytes: Uint8Array) => string} */
export const hexDump = (bytes) => {
  const lines = [];
  for (let at = 0; at < bytes.length; at += 16) {
    const row = bytes.subarray(at, at + 16);
    const ascii = String.fromCharCode(...row).replace(/[^ -~]/g, ".");
    lines.push(`${at.toString(16).padStart(4, "0")}  ${hex(row).padEnd(47)}  ${ascii}`);
  }
  return lines.join("\n");
};

/**
 * As crates/common/src/slot.rs: the CRC16 of the key, or of its `{tag}`.
 * @type {(key: Uint8Array) => number}
 */
export const slotOf = (key) => {
  const open = key.indexOf(0x7b);
  const close = key.indexOf(0x7d, open + 1);
  let crc = 0;
  for (const byte of open >= 0 && close > open + 1 ? key.subarray(open + 1, close) : key) {
    crc ^= byte << 8;
    for (let bit = 0; bit < 8; bit++) crc = ((crc << 1) ^ (crc & 0x8000 ? 0x1021 : 0)) & 0xffff;
  }
  return crc % SLOTS;
};

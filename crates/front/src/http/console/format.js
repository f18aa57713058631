// Numbers, times and lists as text. An unknown number (null or NaN) is a dash, never 0.

/** @typedef {(value: ?number) => string} Format */

export const UNKNOWN = "–";

/** @type {(format: (value: number) => string) => Format} */
const known = (format) => (value) => (value === null || !Number.isFinite(value) ? UNKNOWN : format(value));

/** @type {(step: number, units: string[]) => Format} */
const scaled = (step, units) => known((value) => {
  let unit = 0;
  for (; value >= step && unit < units.length - 1; unit++) value /= step;
  return Number(value.toFixed(value >= 100 ? 0 : value >= 10 ? 1 : 2)) + units[unit];
});

export const integer = known((value) => Math.round(value).toLocaleString("en"));
export const compact = scaled(1000, ["", "k", "M", "G"]);
export const bytes = scaled(1024, [" B", " KiB", " MiB", " GiB", " TiB"]);
export const micros = scaled(1000, [" µs", " ms", " s"]);
export const percent = known((ratio) => `${Number((ratio * 100).toFixed(1))}%`);
export const clock = known((unixMs) => new Date(unixMs).toLocaleTimeString("en-GB"));
/** Swedish dates are those of ISO 8601. */
export const dateTime = known((unixMs) => new Date(unixMs).toLocaleString("sv"));

export const duration = known((ms) => {
  const seconds = Math.max(0, Math.floor(ms / 1000));
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 7200) return `${Math.floor(seconds / 60)} min`;
  return seconds < 172800 ? `${Math.floor(seconds / 3600)} h` : `${Math.floor(seconds / 86400)} days`;
});

/**
 * "2 shards".
 * @type {(number: number, noun: string) => string}
 */
export const count = (number, noun) => `${integer(number)} ${noun}${number === 1 ? "" : "s"}`;

/**
 * "nodes 1, 2 and 3".
 * @type {(noun: string, ids: number[]) => string}
 */
export const named = (noun, ids) => {
  const words = [...ids].sort((a, b) => a - b).map(String);
  if (words.length > 9) words.splice(8, Infinity, `${words.length - 8} more`);
  const last = words.pop();
  return words.length > 0 ? `${noun}s ${words.join(", ")} and ${last}` : `${noun} ${last}`;
};

/** @type {(shard: ?number) => string} */
export const groupName = (shard) => (shard === null ? "Controller" : `Shard ${shard}`);

/**
 * A message of the server as a sentence.
 * @type {(text: string) => string}
 */
export const sentence = (text) => text.charAt(0).toUpperCase() + text.slice(1) + (text.endsWith(".") ? "" : ".");

/**
 * Spells out the characters that are invisible or that reorder their neighbours.
 * @type {(text: string) => string}
 */
export const visible = (text) => text.replace(/(?![\n\t])[\p{Cc}\p{Cf}]/gu, (it) => `\\u{${Number(it.codePointAt(0)).toString(16)}}`);

/**
 * NaN if no value is known.
 * @type {(values: (?number)[]) => number}
 */
export const sum = (values) => {
  const numbers = values.filter(Number.isFinite).map(Number);
  return numbers.length > 0 ? numbers.reduce((a, b) => a + b) : NaN;
};

// A line chart of the history. The pointer or the arrow keys pick a time, for all charts at once.

import { h } from "./dom.js";
import { bytes, clock, percent } from "./format.js";
import { samplesOf } from "./history.js";
import { redraw, store } from "./store.js";
import { card, colour, swatch } from "./widgets.js";

/**
 * One value for each sample; NaN leaves a gap.
 * @typedef {{name: string, colour: number, values: number[]}} Series
 */

/** @type {import("./history.js").Sample | undefined} */
let cursor;

/** @type {(sample?: import("./history.js").Sample) => void} */
const pick = (sample) => {
  if (sample === cursor) return;
  cursor = sample;
  // A chart loses the focus while it is removed, in the middle of a redraw.
  queueMicrotask(redraw);
};

/**
 * A round number at or above `max`, whose half is round too.
 * @type {(max: number, format: import("./format.js").Format) => number}
 */
const axisTop = (max, format) => {
  if (format === percent) return 1;
  const unit = format === bytes ? 1024 ** Math.floor(Math.log2(max) / 10) : 1;
  const power = unit * 10 ** Math.floor(Math.log10(max / unit));
  return power * ([1, 2, 3, 4, 6, 8].find((step) => step * power >= max) || 10);
};

/** @type {(series: Series, xs: number[], top: number, filled: boolean) => import("./dom.js").View} */
const line = (series, xs, top, filled) => {
  let stroke = "", area = "";
  series.values.forEach((value, at, all) => {
    if (!Number.isFinite(value)) return;
    const x = xs[at].toFixed(2), point = `${x} ${(100 - (100 * value) / top).toFixed(2)}`;
    const starts = !Number.isFinite(all[at - 1]);
    stroke += starts ? `M${point}h0.01` : `L${point}`;
    area += `${starts ? `M${x} 100` : ""}L${point}${Number.isFinite(all[at + 1]) ? "" : "V100z"}`;
  });
  const paint = { "--colour": colour(series.colour) };
  return [filled && h("path.area", { d: area, ...paint }), h("path.line", { d: stroke, ...paint })];
};

/** @type {(title: string, format: import("./format.js").Format, series: Series[]) => import("./dom.js").View} */
export const chart = (title, format, series) => {
  const samples = samplesOf(store.spanMs);
  const last = samples.length - 1, endMs = samples[last].timeMs;
  const spanMs = Math.max(30000, endMs - samples[0].timeMs);
  const xs = samples.map((it) => 100 - (100 * (endMs - it.timeMs)) / spanMs);
  const values = series.flatMap((it) => it.values).filter(Number.isFinite);
  const top = axisTop(values.reduce((a, b) => Math.max(a, b), 2), format);
  const picked = cursor ? samples.indexOf(cursor) : -1, shown = picked < 0 ? last : picked;

  /** @param {PointerEvent} event */
  const onpointermove = (event) => {
    const box = /** @type {Element} */ (event.currentTarget).getBoundingClientRect();
    const distances = xs.map((x) => Math.abs(box.left + (x * box.width) / 100 - event.clientX));
    pick(samples[distances.indexOf(Math.min(...distances))]);
  };
  /** @param {KeyboardEvent} event */
  const onkeydown = ({ key }) => {
    if (key === "ArrowLeft") pick(samples[Math.max(0, shown - 1)]);
    if (key === "ArrowRight") pick(samples[shown + 1]);
  };
  const handlers = { onpointermove, onkeydown, onpointerleave: () => pick(), onblur: () => pick() };

  return card(title, picked >= 0 && `at ${clock(samples[picked].timeMs)}`, h("div.chart", {},
    h("div.y-axis", { "aria-hidden": true }, [top, top / 2, 0].map((it) => h("span", {}, values.length > 0 && format(it)))),
    h("div.plot", { tabindex: 0, role: "img", "aria-label": `${title}. The arrow keys pick a time.`, ...handlers },
      h("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none" },
        h("path.grid", { d: "M0 0H100M0 50H100M0 100H100" }),
        series.map((it) => line(it, xs, top, series.length <= 2)),
        picked >= 0 && h("path.cursor", { d: `M${xs[picked]} 0V100` })),
      values.length === 0 && h("span.muted", {}, last === 0 ? "Measuring…" : "No data yet")),
    h("div.x-axis", { "aria-hidden": true }, [1, 0.5, 0].map((back) => h("span", {}, clock(endMs - back * spanMs)))),
    h("ul.legend", {}, series.map((it) => h("li", {}, swatch(it.colour), `${it.name} `, h("strong", {}, format(it.values[shown])))))));
};

// The plots of hit rate and throughput, and the links that choose their time range.

import { get } from "./api.js";
import { html } from "./dom.js";
import { percent, rate, sizeExponent } from "./format.js";
import { drawPlot } from "./plot.js";
import { address, columns, panel } from "./widgets.js";

/** @import { Series } from "./plot.js" */
/** @import { Sample, View } from "./types.js" */

const RANGE_MINUTES = [1, 5, 15, 60];
const DEFAULT_MINUTES = 5;

/** @param {View} view */
function chosenMinutes({ parameters }) {
  return RANGE_MINUTES.find((minutes) => minutes === Number(parameters.get("minutes"))) ?? DEFAULT_MINUTES;
}

/**
 * @param {string} page
 * @param {View} view
 */
export function rangeLinks(page, view) {
  return html("nav", { class: "ranges", "aria-label": "Time range" }, RANGE_MINUTES.map((minutes) => {
    const href = address(page, { minutes: String(minutes) });
    return html("a", { href, "aria-current": minutes === chosenMinutes(view) && "true" }, `${minutes} min`);
  }));
}

/**
 * Returns the upper end of an axis in bytes per second, such that its quarters are round numbers.
 * @param {number} peak
 */
function axisTop(peak) {
  const unit = 1024 ** sizeExponent(Math.max(peak, 1024));
  return unit * ([2, 4, 8, 12, 20, 40, 60, 80, 120, 200, 400, 600, 800].find((top) => top * unit >= peak) ?? 1024);
}

/** @type {(before: Sample, after: Sample) => number | null} */
function hitRate(before, after) {
  const [hits, misses] = [after.hits - before.hits, Math.max(after.misses - before.misses, 0)];
  return hits + misses > 0 ? hits / (hits + misses) : null;
}

/** @type {(key: "sent" | "fetched") => (before: Sample, after: Sample) => number | null} */
const throughput = (key) => (before, after) => (after[key] - before[key]) / (after.time - before.time);

/** @type {(view: View) => Promise<Sample[]>} */
export const trafficSamples = (view) => get(`history?seconds=${chosenMinutes(view) * 60}`);

/** @type {(view: View, samples: Sample[]) => Element} */
export function trafficPlots(view, samples) {
  const seconds = chosenMinutes(view) * 60;
  const [first, last] = [samples[0], samples.at(-1)];
  const end = last?.time ?? view.summary.now;
  const frame = { start: end - seconds, end, times: samples.slice(1).map(({ time }) => time) };
  /** @type {(label: string, color: string, measure: typeof hitRate, format: typeof rate) => Series} */
  const series = (label, color, measure, format) => {
    const values = samples.slice(1).map((sample, index) => measure(samples[index] ?? sample, sample));
    const mean = first && last && first !== last ? measure(first, last) : null;
    return { label, color, values, summary: mean === null ? "no data" : `${format(mean)} average` };
  };
  const isEdge = view.summary.kind === "edge";
  const hits = [series("Hits", "teal", hitRate, percent)];
  const bytes = [
    series("Served", "blue", throughput("sent"), rate),
    series("Fetched", "amber", throughput("fetched"), rate),
  ];
  const top = axisTop(Math.max(0, ...bytes.flatMap(({ values }) => values.map((value) => value ?? 0))));
  return columns(
    panel("Throughput", isEdge ? "to clients, from the upstream" : "to clients, from stores and peers",
      drawPlot({ ...frame, series: bytes, top, format: rate })),
    panel("Cache hit rate", isEdge ? "of bytes served" : "of chunks read",
      drawPlot({ ...frame, series: hits, top: 1, format: percent })));
}

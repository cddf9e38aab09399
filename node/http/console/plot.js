// Draws time series as SVG. Axes and labels are placed by percentages, so a plot fits any width without scaling text.

import { html, svg } from "./dom.js";
import { clock } from "./format.js";

/** @typedef {{ label: string, color: string, values: (number | null)[], summary: string }} Series */
/**
 * @typedef {object} Plot
 * @property {number} start The time at the left edge.
 * @property {number} end The time at the right edge.
 * @property {number[]} times The time of each value.
 * @property {Series[]} series A value of null leaves a gap.
 * @property {number} top The value at the upper edge.
 * @property {(value: number) => string} format
 */

const TICK_SECONDS = [15, 30, 60, 120, 300, 900];
const MAX_TIME_TICKS = 5;

/** @type {(fraction: number) => string} */
const position = (fraction) => `${(fraction * 100).toFixed(2)}%`;

/** @type {(color: string, ...content: import("./types.js").Child[]) => Element} */
export const legendEntry = (color, ...content) => html("span", {}, html("span", { class: `swatch ${color}` }), content);

/** @param {Plot} plot */
function axes({ start, end, top, format }) {
  const step = TICK_SECONDS.find((seconds) => (end - start) / seconds <= MAX_TIME_TICKS) ?? end - start;
  const labels = [];
  for (let time = Math.ceil(start / step) * step; time < end - step / 5; time += step) {
    const x = position((time - start) / (end - start));
    const text = clock(time).slice(0, step < 60 ? 8 : 5);
    labels.push(svg("text", { x, y: "100%", dy: 17, "text-anchor": "middle" }, text));
  }
  const grid = [0, 0.25, 0.5, 0.75, 1].map((fraction) => {
    const y = position(1 - fraction);
    return [
      svg("line", { x2: "100%", y1: y, y2: y }),
      svg("text", { x: -8, y, dy: 4, "text-anchor": "end" }, format(top * fraction)),
    ];
  });
  return svg("g", {}, grid, labels);
}

/**
 * @param {Plot} plot
 * @param {Series} series
 */
function curve({ start, end, times, top }, { color, values }) {
  /** @type {[number, number][][]} */
  const segments = [];
  times.forEach((time, index) => {
    const value = values[index] ?? null;
    if (value === null) return;
    if ((values[index - 1] ?? null) === null) segments.push([]);
    segments.at(-1)?.push([Math.max((time - start) / (end - start), 0) * 100, 100 - (value / top) * 100]);
  });
  // The closing "h0" makes a single value visible as a dot.
  const lines = segments.map((points) => `M${points.map(([x, y]) => `${x.toFixed(2)},${y.toFixed(2)}`).join("L")}h0`);
  const areas = lines.map((line, index) => `${line}V100H${segments[index]?.[0]?.[0]}Z`);
  return svg("g", { class: color },
    svg("path", { class: "area", d: areas.join("") }), svg("path", { class: "curve", d: lines.join("") }));
}

/**
 * Returns a strip for each time, which shows its values while the pointer is over it.
 * @param {Plot} plot
 */
function readouts({ start, end, times, series, format }) {
  return times.map((time, index) => {
    const [left, right] = [Math.max(times[index - 1] ?? start, start), time];
    const x = position((right - start) / (end - start));
    const values = series.map(({ label, values }) => {
      const value = values[index] ?? null;
      return `${label} ${value === null ? "none" : format(value)}`;
    });
    const width = position(Math.max(right - left, 0) / (end - start));
    return svg("g", { class: "readout" },
      svg("rect", { x: position((left - start) / (end - start)), width, height: "100%" }),
      svg("line", { x1: x, x2: x, y2: "100%" }),
      svg("text", { x: "100%", y: -8, "text-anchor": "end" }, [clock(time), ...values].join(" · ")));
  });
}

/** @param {Plot} plot */
export function drawPlot(plot) {
  const { series } = plot;
  const description = series.map(({ label, summary }) => `${label}: ${summary}`).join("; ");
  return html("figure", { class: "padded" },
    html("figcaption", { class: "legend" },
      series.map(({ color, label, summary }) => legendEntry(color, `${label} `, html("b", {}, summary)))),
    html("div", { class: "axes" },
      svg("svg", { class: "plot", role: "img", "aria-label": description },
        axes(plot),
        svg("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none" }, series.map((one) => curve(plot, one))),
        readouts(plot))));
}

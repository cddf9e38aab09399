// Used and free space by store, node and project, and when each store will be full.

import { get } from "../api.js";
import { count, duration, plural, size } from "../format.js";
import { badge, bar, clipped, heading, muted, notice, panel, projectLink, table } from "../widgets.js";

/** @import { Child, Column, NodeSummary, Page, Space, Usage } from "../types.js" */

const WARNING_SECONDS = 30 * 86400;

/** @type {(space: Space, now: number) => Child} */
function forecast({ full_at: full, growth_bytes_per_day: growth }, now) {
  if (full === null) return muted(growth !== null && growth <= 0 ? "not growing" : "unknown");
  if (full <= now) return badge("now", "bad");
  const text = `in ${duration(full - now)}`;
  return full - now < WARNING_SECONDS ? badge(text, "warn") : text;
}

/** @type {(now: number) => Column<Space>[]} */
const spaceColumns = (now) => [
  ["Capacity in use", ({ free_bytes: free, total_bytes: total }) =>
    (free === null || !total ? muted("unknown") : bar(total - free, total, `of ${size(total)}`))],
  ["Copies", ({ copies }) => count(copies), "number"],
  ["Used by images", ({ used_bytes }) => size(used_bytes), "number"],
  ["Free", ({ free_bytes: free }) => (free === null ? muted("unknown") : size(free)), "number"],
  ["Growth per day", ({ growth_bytes_per_day: growth }) =>
    (growth === null ? muted("unknown") : `${growth < 0 ? "−" : ""}${size(Math.abs(growth))}`), "number"],
  ["Full", (space) => forecast(space, now), "number"],
];

/** @type {Page<NodeSummary>} */
export const usage = {
  title: "Usage",
  needsToken: true,
  refreshSeconds: 10,
  async render({ summary: { now } }) {
    const report = /** @type {Usage} */ (await get("usage"));
    const { missing_nodes: missing, nodes } = report;
    return [
      heading("Usage", muted(`${plural(report.images, "image")}, ${size(report.used_bytes)}`)),
      missing.length > 0 && notice("warn", "Incomplete:", `there is no report from ${missing.join(", ")}.`),
      panel("By store", "", table(report.stores, "There are no stores.", [
        ["Store", ({ name }) => clipped(name)],
        ...spaceColumns(now),
      ])),
      nodes.length > 0 && panel("By node", "stores on the nodes' own disks", table(nodes, "", [
        ["Node", ({ name, store }) => [clipped(name), muted(` ${store}`)]],
        ...spaceColumns(now),
      ])),
      panel("By project", `${plural(report.project_count, "project")}, largest first`,
        table(report.projects, "This node knows of no images.", [
          ["Project", ({ id }) => (id ? projectLink(id) : muted("no owner"))],
          ["Images", ({ images }) => count(images), "number"],
          ["Used", ({ used_bytes }) => size(used_bytes), "number"],
        ])),
    ];
  },
};

// Used and free space by store, node, kind and project, and when each store will be full.

import { get } from "../api.js";
import { count, duration, plural, size } from "../format.js";
import { badge, bar, clipped, code, heading, imageLink, muted, notice, panel, projectLink, table } from "../widgets.js";

/** @import { Child, Column, NodeSummary, Page, Quota, Space, Usage } from "../types.js" */

/** @type {Record<string, string | undefined>} */
const KINDS = {
  listed: "The images in the list",
  retained: "Deleted images that can still be restored",
  held: "Deleted images that guests still run on, counted for a project that holds them; see `glimpse hold list`",
  staged: "Data that waits in staging for its import",
};

/** @type {Record<string, string | undefined>} */
const POOL_CONTENTS = {
  images: "The images, and anything else that is in the pool",
  raw_copies: "What Nova and Cinder clone for qcow2 images; see `glimpse store raw-copies`",
  trash: "Deleted images and raw copies, which Ceph keeps for their clones",
};

/** The node waits for its peers and stores, and then for Keystone. */
const TIMEOUT_MS = 20_000;

/** @type {(row: { disk_bytes: number | null }) => Child} */
const onDisk = ({ disk_bytes: bytes }) => (bytes === null ? muted("unknown") : size(bytes));

/** @type {(space: Space, now: number) => Child} */
function forecast({ full_at: full, is_full_soon: isSoon, growth_bytes_per_day: growth }, now) {
  if (full === null) return muted(growth !== null && growth <= 0 ? "not growing" : "unknown");
  if (full <= now) return badge("now", "bad");
  const text = `in ${duration(full - now)}`;
  return isSoon ? badge(text, "warn") : text;
}

/** @type {(now: number, ...afterFree: Column<Space>[]) => Column<Space>[]} */
const spaceColumns = (now, ...afterFree) => [
  ["Capacity in use", ({ free_bytes: free, total_bytes: total }) =>
    (free === null || !total ? muted("unknown") : bar(total - free, total, `of ${size(total)}`))],
  ["Copies", ({ copies }) => count(copies), "number"],
  ["Image data", ({ used_bytes }) => size(used_bytes), "number"],
  ["On disk", onDisk, "number"],
  ["Free", ({ free_bytes: free }) => (free === null ? muted("unknown") : size(free)), "number"],
  ...afterFree,
  ["Growth per day", ({ growth_bytes_per_day: growth }) =>
    (growth === null ? muted("unknown") : `${growth < 0 ? "−" : ""}${size(Math.abs(growth))}`), "number"],
  ["Full", (space) => forecast(space, now), "number"],
];

/** @type {Column<Space>} */
const uploadable =
  ["Can be uploaded", ({ uploadable_bytes: room }) => (room === undefined ? muted("unknown") : size(room)), "number"];

/** @type {(used: number, limit: number | null | undefined, format: (value: number) => string) => Child} */
function quotaBar(used, limit, format) {
  if (limit === undefined) return muted("unknown");
  return limit === null ? muted("unlimited") : bar(used, limit, `of ${format(limit)}`);
}

/** @param {Usage} report */
function unlistedPanel({ unlisted, projects }) {
  const names = new Map(projects.map(({ id, name }) => [id, name]));
  return unlisted.length > 0 && panel("Retained, held and staged images", "largest first", table(unlisted, "", [
    // A held image has no record any more.
    ["Image", ({ id, name, kind }) => (kind === "held" ? code(id) : imageLink(id, name))],
    ["Kind", ({ kind }) => kind],
    ["Project", ({ project }) => (project ? projectLink(project, names.get(project)) : muted("no owner"))],
    ["With all copies", ({ used_bytes }) => size(used_bytes), "number"],
  ]));
}

/** @type {Page<NodeSummary>} */
export const usage = {
  title: "Usage",
  needsToken: true,
  refreshSeconds: 10,
  async render({ summary: { now } }) {
    const report = /** @type {Usage} */ (await get("usage", TIMEOUT_MS));
    const { missing_nodes: missing, nodes } = report;
    const quotas = new Map(Object.entries(report.quotas));
    /** @type {(id: string | null) => Quota | undefined} */
    const quota = (id) => (id === null ? { bytes: null, images: null } : quotas.get(id));
    const staged = report.kinds.find(({ kind }) => kind === "staged")?.used_bytes ?? 0;
    const unlistedKinds = report.kinds.filter(({ kind }) => report.projects.some((it) => it.unlisted_bytes?.[kind]));
    const disk = report.disk_bytes === null ? "" : `, ${size(report.disk_bytes + staged)} on disk`;
    return [
      heading("Usage", muted(`${size(report.used_bytes + staged)} of image data${disk}`)),
      missing.length > 0 && notice("warn", "Incomplete:", `there is no report from ${missing.join(", ")}.`),
      panel("By store", "an upload needs room for all its copies", table(report.stores, "There are no stores.", [
        ["Store", ({ name }) => clipped(name)],
        ...spaceColumns(now, uploadable),
      ])),
      nodes.length > 0 && panel("By node", "stores on the nodes' own disks", table(nodes, "", [
        ["Node", ({ name, store }) => [clipped(name), muted(` ${store}`)]],
        ...spaceColumns(now),
      ])),
      report.pools && panel("Ceph pools", "without replicas", table(report.pools, "", [
        ["Store", ({ store }) => clipped(store)],
        ["Content", ({ content }) => content.replaceAll("_", " ")],
        ["Meaning", ({ content }) => POOL_CONTENTS[content], "prose"],
        ["Count", (row) => (row.count === null ? muted("unknown") : count(row.count)), "number"],
        ["Used", ({ used_bytes: used }) => (used === null ? muted("unknown") : size(used)), "number"],
      ])),
      panel("By kind", "projects count an image once for each store", table(report.kinds, "", [
        ["Kind", ({ kind }) => kind],
        ["Meaning", ({ kind }) => KINDS[kind], "prose"],
        ["In projects", ({ project_bytes }) => size(project_bytes), "number"],
        ["With all copies", ({ used_bytes }) => size(used_bytes), "number"],
      ])),
      panel("By project", `${plural(report.project_count, "project")}, largest on disk first`,
        table(report.projects, "This node knows of no images.", [
          ["Project", ({ id, name }) => (id ? projectLink(id, name) : muted("no owner"))],
          ["Images", ({ images }) => count(images), "number"],
          ["Image quota", ({ id, images }) => quotaBar(images, quota(id)?.images, count)],
          ["Used", ({ used_bytes }) => size(used_bytes), "number"],
          ["On disk", onDisk, "number"],
          ["Storage quota", ({ id, used_bytes }) => quotaBar(used_bytes, quota(id)?.bytes, size)],
          ...unlistedKinds.map(({ kind }) => /** @type {Column<Usage["projects"][0]>} */ (
            [`Also ${kind}`, ({ unlisted_bytes: bytes }) => size(bytes?.[kind] ?? 0), "number"])),
        ])),
      unlistedPanel(report),
    ];
  },
};

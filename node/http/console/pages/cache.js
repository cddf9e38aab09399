// The cache of a node or an edge: its size, its traffic and the images in it.

import { get } from "../api.js";
import { count, percent, plural, size } from "../format.js";
import { imageTitle, outageNotice } from "../offline.js";
import { rangeLinks, trafficPlots, trafficSamples } from "../traffic.js";
import { unlockForm } from "../unlock.js";
import { ago, badge, bar, heading, imageLink, panel, table, tiles } from "../widgets.js";

/** @import { CacheContents, Child, Page, Summary } from "../types.js" */

/** @param {Summary} summary */
async function contents({ kind, now }) {
  const { images, total } = /** @type {CacheContents} */ (await get("cache"));
  const note = images.length < total ? `${images.length} of ${count(total)}, last used first` : plural(total, "image");
  return panel("Cached images", note, table(images, "No image is in the cache.", [
    ["Image", ({ id, name }) => (kind === "node" ? imageLink(id, name) : imageTitle(id, name))],
    ["Cached", ({ cached, chunks, pinned, unavailable }) =>
      [bar(cached, chunks), " ", pinned && badge("pinned", "busy"), unavailable && badge("not served", "bad")]],
    ["Size", (image) => size(image.size), "number"],
    kind === "node"
      ? ["Downloads from cache", ({ hits }) => count(hits), "number"]
      : ["Chunks cached", ({ cached, chunks }) => `${count(cached)} of ${count(chunks)}`, "number"],
    ["Last used", ({ last_used }) => ago(last_used, now), "number"],
  ]));
}

/** @type {(label: string, used: number, total: number) => [string, string, Child]} */
const tierTile = (label, used, total) =>
  [label, size(used), total > 0 ? `${percent(used / total)} of ${size(total)}` : "turned off"];

/** @type {Page<Summary>} */
export const cache = {
  title: "Cache",
  refreshSeconds: 10,
  async render(view) {
    const { summary } = view;
    return [
      heading("Cache", rangeLinks("cache", view)),
      summary.kind === "edge" && outageNotice(summary),
      tiles([
        tierTile("Memory", summary.cache.memory_used, summary.cache.memory_size),
        tierTile("Disk", summary.cache.disk_used, summary.cache.disk_size),
        ["Evictions", count(summary.cache.evictions), "chunks since the start"],
      ]),
      trafficPlots(view, await trafficSamples(view)),
      summary.authorized ? await contents(summary) : unlockForm("The list of cached images is tenants' data."),
    ];
  },
};

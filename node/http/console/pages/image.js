// One image: its record, its copies, its last download, and where its chunks are.

import { get } from "../api.js";
import { chunksIn, drawChunkMap } from "../chunk-map.js";
import { html } from "../dom.js";
import { count, plural, size, utc } from "../format.js";
import {
  address, ago, badge, clipped, code, columns, empty, facts, heading, muted, panel, stateBadge, table,
} from "../widgets.js";

/** @import { ImageDetail, NodeSummary, Page } from "../types.js" */

/** @type {(image: ImageDetail, now: number) => Element} */
function record(image, now) {
  const { owner, checksum } = image;
  const lastDownload = Math.max(...image.nodes.map(({ map }) => map?.last_download ?? 0));
  return panel("Record", "", facts([
    ["ID", code(image.id)],
    ["Project", owner && html("a", { href: address("images", { by: "owner", q: owner }) }, html("bdi", {}, owner))],
    ["Visibility", `${image.visibility}${image.hidden ? ", hidden" : ""}`],
    ["Format", image.disk_format],
    ["Size", [size(image.size), image.virtual_size !== null && muted(` (virtual ${size(image.virtual_size)})`)]],
    ["MD5", checksum && code(checksum)],
    ["Tags", image.tags.length > 0 && image.tags.map((tag, index) => [index > 0 && ", ", html("bdi", {}, tag)])],
    ["Created", utc(image.created_at)],
    ["Last download", lastDownload > 0 ? ago(lastDownload, now) : muted("none recorded")],
  ]));
}

/** @type {(image: ImageDetail, status: NodeSummary["status"]) => Element} */
function copies(image, { cluster }) {
  return panel("Copies", "", table(image.copies, "The image has no data in any store.", [
    ["Store", ({ store }) => clipped(store)],
    ["Node", ({ node }) => clipped(node)],
    ["State", ({ node, defect }) => {
      if (defect) return badge(defect, "bad");
      const isUnreachable = node && cluster?.peers[node]?.reachable === false;
      return isUnreachable ? badge("unreachable", "warn") : badge("healthy", "good");
    }],
  ]));
}

/** @type {(image: ImageDetail, now: number) => Element} */
function chunks(image, now) {
  if (image.chunks === 0) return panel("Chunks", "", empty("The image has no data, or no node has read it yet."));
  return panel("Chunks", `${plural(image.chunks, "chunk")} of 1 MiB`, drawChunkMap(image), table(image.nodes, "", [
    ["Node", ({ node }) => clipped(node)],
    ["In memory", (node) => chunksIn(node, "memory"), "number"],
    ["On disk", (node) => chunksIn(node, "disk"), "number"],
    ["In local store", (node) => chunksIn(node, "store"), "number"],
    ["Not on the node", (node) => chunksIn(node, "absent"), "number"],
    ["Downloads from cache", ({ map }) => count(map?.hits), "number"],
    ["Last download", ({ map }) => ago(map?.last_download ?? null, now), "number"],
  ]));
}

/** @type {Page<NodeSummary>} */
export const image = {
  title: "Image",
  parent: "images",
  needsToken: true,
  refreshSeconds: 5,
  async render({ summary: { now, status }, parameters }) {
    const query = new URLSearchParams({ id: parameters.get("id") ?? "" });
    const found = /** @type {ImageDetail} */ (await get(`image?${query}`));
    return [
      heading(html("bdi", {}, found.name?.trim() ? found.name : "Unnamed image"), stateBadge(found.status)),
      columns(record(found, now), copies(found, status)),
      chunks(found, now),
    ];
  },
};

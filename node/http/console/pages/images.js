// Searches the images of all projects, one page at a time.

import { get } from "../api.js";
import { html } from "../dom.js";
import { MISSING, count, plural, size } from "../format.js";
import { address, ago, badge, clipped, heading, imageLink, muted, panel, stateBadge, table } from "../widgets.js";

/** @import { Image, ImageList, NodeSummary, Page } from "../types.js" */

const FIELDS = { name: "Name or ID", owner: "Project", tag: "Tag", status: "Status" };

/** @param {{ by: string, q: string }} search */
function searchForm({ by, q }) {
  const options = Object.entries(FIELDS).map(([value, label]) =>
    html("option", { value, selected: value === by }, label));
  const placeholder = "The start of a name, or a whole ID, project, tag or status. Press / to search.";
  return html("form", { id: "find", class: "row", role: "search" },
    html("select", { name: "by", "aria-label": "Search by" }, options),
    html("input", {
      id: "search", name: "q", type: "search", value: q, maxlength: 255, autocomplete: "off", placeholder,
      "aria-label": "Search images", "aria-keyshortcuts": "/",
    }),
    html("button", { class: "primary" }, "Search"));
}

/** @type {(text: string, parameters: Record<string, string>) => Element} */
const pageLink = (text, parameters) => html("a", { class: "button", href: address("images", parameters) }, text);

/** @param {Image} image */
function copyCount({ copies }) {
  const defective = copies.filter(({ defect }) => defect).length;
  return defective > 0 ? badge(`${defective} of ${copies.length} defective`, "bad") : count(copies.length);
}

/** @type {Page<NodeSummary>} */
export const images = {
  title: "Images",
  needsToken: true,
  refreshSeconds: 5,
  async render({ summary: { now, status }, parameters }) {
    const search = { by: parameters.get("by") ?? "name", q: parameters.get("q") ?? "" };
    const marker = parameters.get("marker");
    const query = new URLSearchParams(marker ? { ...search, marker } : search);
    const list = /** @type {ImageList} */ (await get(`images?${query}`));
    const order = search.q && search.by === "name" ? "by name" : "newest first";
    return [
      heading("Images", muted(`${plural(status.registry.images, "image")} in all projects`)),
      searchForm(search),
      html("nav", { class: "row", "aria-label": "Result pages", hidden: !marker && !list.next },
        list.next && pageLink("Next page", { ...search, marker: list.next }),
        marker && pageLink("First page", search)),
      panel(search.q ? "Matching images" : "All images", order,
        table(list.images, search.q ? "No image matches." : "There are no images yet.", [
          ["Name", ({ id, name }) => imageLink(id, name)],
          ["Status", (image) => [stateBadge(image.status), image.hidden && badge("hidden", "plain")]],
          ["Project", ({ owner }) => clipped(owner), "narrow"],
          ["Format", ({ disk_format }) => disk_format ?? muted(MISSING)],
          ["Size", (image) => size(image.size), "number"],
          ["Copies", copyCount, "number"],
          ["Last download here", ({ last_download }) => ago(last_download, now), "number"],
          ["Created", ({ created_at }) => ago(created_at, now), "number"],
        ])),
    ];
  },
};

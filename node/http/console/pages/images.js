// Searches, filters and sorts the images of all projects, one page at a time.

import { get } from "../api.js";
import { html } from "../dom.js";
import { MISSING, plural, size } from "../format.js";
import { copyCount, coverageNote, lastUse } from "../image-state.js";
import { pageLinks, searchQuery } from "../paging.js";
import {
  ago, badge, choice, heading, imageLink, muted, notice, panel, projectName, stateBadge, table, unlessStale,
} from "../widgets.js";

/** @import { ImageList, NodeSummary, Page } from "../types.js" */
/** @typedef {Record<string, string>} Texts */

/** @type {(...values: string[]) => Texts} */
const verbatim = (...values) => Object.fromEntries(values.map((value) => [value, value]));

/** @param {URLSearchParams} parameters */
function searchForm(parameters) {
  /** @type {(name: string, label: string, options: Texts) => Element} */
  const select = (name, label, options) => choice(parameters, name, label, options);
  const placeholder = "Part of a name, the start of an ID, or a whole project, tag or status. Press / to search.";
  return html("form", { id: "find", role: "search" },
    html("div", { class: "row" },
      select("by", "Search by", { name: "Name or ID", owner: "Project", tag: "Tag", status: "Status" }),
      html("input", {
        id: "search", name: "q", type: "search", value: parameters.get("q") ?? "", maxlength: 255, autocomplete: "off",
        placeholder, "aria-label": "Search images", "aria-keyshortcuts": "/",
      })),
    html("div", { class: "row" },
      select("status", "Status", {
        "": "Any status", ...verbatim("active", "deactivated", "queued", "saving", "uploading", "importing", "killed"),
      }),
      select("visibility", "Visibility", {
        "": "Any visibility", ...verbatim("public", "community", "shared", "private"),
      }),
      select("hidden", "Hidden", { "": "Hidden or not", true: "Hidden", false: "Not hidden" }),
      select("copies", "Copies", { "": "Any number of copies", short: "Short of copies" }),
      select("unused_for", "Use", {
        "": "Used or not", "7d": "Unused for 7 days", "30d": "Unused for 30 days", "90d": "Unused for 90 days",
      }),
      select("sort", "Order", {
        "-created": "Newest first", created: "Oldest first", name: "Name, ascending", "-name": "Name, descending",
        "-size": "Largest first", size: "Smallest first", use: "Longest unused first", "-use": "Last used first",
      }),
      html("button", { class: "primary" }, "Search")));
}

/** @type {Page<NodeSummary>} */
export const images = {
  title: "Images",
  needsToken: true,
  refreshSeconds: 5,
  form: searchForm,
  async render({ summary: { now, status }, parameters }) {
    const query = searchQuery(parameters);
    const { marker, ...search } = Object.fromEntries(query);
    const list = /** @type {ImageList} */ (await get(`images?${query}`));
    const isFiltered = Object.entries(search).some(([name, value]) => value && name !== "by" && name !== "sort");
    const none = marker ? "No further image matches."
      : search.unused_for ? "No matching image is known to be unused for that long."
      : isFiltered ? "No image matches." : "There are no images yet.";
    const whenEmpty = list.next ? "No match so far. The search continues on the next page." : unlessStale(status, none);
    return [
      heading("Images", muted(`${plural(status.registry.images, "image")} in all projects`)),
      searchForm(parameters),
      pageLinks("images", parameters, { ...list, rows: list.images.length, isFirst: list.is_first_page }),
      marker && list.is_first_page
        && notice("warn", "The list starts again:", "the last image of the previous page no longer exists."),
      panel(isFiltered ? "Matching images" : "All images", coverageNote(list.coverage), table(list.images, whenEmpty, [
        ["Name", ({ id, name }) => imageLink(id, name)],
        ["Status", (image) => [stateBadge(image.status), image.hidden && badge("hidden", "plain")]],
        ["Visibility", ({ visibility }) => visibility],
        ["Project", ({ owner, owner_name }) => projectName(owner, owner_name), "narrow"],
        ["Format", ({ disk_format }) => disk_format ?? muted(MISSING)],
        ["Size", (image) => size(image.size), "number"],
        ["Copies", copyCount, "number"],
        ["Last use", (image) => lastUse(image, list.coverage, now), "number"],
        ["Created", ({ created_at }) => ago(created_at, now), "number"],
      ])),
    ];
  },
};

// The imports that are running in the cluster, and those that have ended, one page at a time.

import { get } from "../api.js";
import { html } from "../dom.js";
import { duration, size } from "../format.js";
import { pageLinks, searchQuery } from "../paging.js";
import {
  ago, bar, choice, clipped, heading, imageLink, muted, panel, stateBadge, table, unlessStale,
} from "../widgets.js";

/** @import { NodeSummary, Page, Task, Tasks } from "../types.js" */

/** @param {Task} task */
function progressOf({ progress, message, status }) {
  if (progress?.expected) return bar(progress.bytes, progress.expected, `of ${size(progress.expected)}`);
  if (progress?.bytes) return [size(progress.bytes), muted(" of an unknown size")];
  return message ? clipped(message) : muted(status === "pending" ? "waiting" : "unknown");
}

/** @param {URLSearchParams} parameters */
function searchForm(parameters) {
  return html("form", { id: "find", role: "search" }, html("div", { class: "row" },
    choice(parameters, "status", "Result", { "": "Any result", failure: "failure", success: "success" }),
    html("input", {
      id: "image", name: "q", type: "search", value: parameters.get("q") ?? "", maxlength: 255, autocomplete: "off",
      placeholder: "Part of an image's name or ID", "aria-label": "Search ended tasks",
    }),
    html("button", { class: "primary" }, "Search")));
}

/** @type {Page<NodeSummary>} */
export const tasks = {
  title: "Tasks",
  needsToken: true,
  form: searchForm,
  async render({ summary, parameters }) {
    const { now, status } = summary;
    const list = /** @type {Tasks} */ (await get(`tasks?${searchQuery(parameters)}`));
    const { open, total_open: total, ended, next } = list;
    const none = [...parameters.values()].some(Boolean) ? "No task matches." : "No task has ended recently.";
    const whenEmpty = next ? "No match so far. The search continues on the next page." : unlessStale(status, none);
    const note = open.length < total ? `the oldest ${open.length} of ${total}` : "on all nodes";
    return [
      heading("Tasks"),
      panel("Running", note, table(open, unlessStale(status, "No task is running."), [
        ["Image", ({ image, image_name }) => imageLink(image, image_name)],
        ["Status", (task) => stateBadge(task.status)],
        ["Progress", progressOf],
        ["Method", ({ method }) => method],
        ["Stores", ({ stores }) => clipped(stores.join(", "))],
        ["Node", ({ node }) => clipped(node)],
        ["Age", ({ created_at }) => duration(now - created_at), "number"],
      ])),
      searchForm(parameters),
      pageLinks("tasks", parameters, { rows: ended.length, next, total: list.total_ended }),
      panel("Ended", "newest first", table(ended, whenEmpty, [
        ["Image", ({ image, image_name }) => imageLink(image, image_name)],
        ["Status", (task) => stateBadge(task.status)],
        ["Result", ({ message }) => message, "prose"],
        ["Method", ({ method }) => method],
        ["Took", ({ created_at, updated_at }) => duration(updated_at - created_at), "number"],
        ["Ended", ({ updated_at }) => ago(updated_at, now), "number"],
      ])),
    ];
  },
};

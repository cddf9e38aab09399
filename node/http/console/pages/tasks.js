// The imports that are running in the cluster, and those that have ended recently.

import { get } from "../api.js";
import { duration, size } from "../format.js";
import { ago, bar, clipped, heading, imageLink, muted, panel, stateBadge, table, unlessStale } from "../widgets.js";

/** @import { NodeSummary, Page, Task, Tasks } from "../types.js" */

/** @param {Task} task */
function progressOf({ progress, message, status }) {
  if (progress?.expected) return bar(progress.bytes, progress.expected, `of ${size(progress.expected)}`);
  if (progress?.bytes) return [size(progress.bytes), muted(" of an unknown size")];
  return message ? clipped(message) : muted(status === "pending" ? "waiting" : "unknown");
}

/** @type {Page<NodeSummary>} */
export const tasks = {
  title: "Tasks",
  needsToken: true,
  async render({ summary }) {
    const { now } = summary;
    const { open, total_open: total, ended } = /** @type {Tasks} */ (await get("tasks"));
    const note = open.length < total ? `the oldest ${open.length} of ${total}` : "on all nodes";
    return [
      heading("Tasks"),
      panel("Running", note, table(open, unlessStale(summary.status, "No task is running."), [
        ["Image", ({ image, image_name }) => imageLink(image, image_name)],
        ["Status", ({ status }) => stateBadge(status)],
        ["Progress", progressOf],
        ["Method", ({ method }) => method],
        ["Stores", ({ stores }) => clipped(stores.join(", "))],
        ["Node", ({ node }) => clipped(node)],
        ["Age", ({ created_at }) => duration(now - created_at), "number"],
      ])),
      panel("Ended", "newest first", table(ended, unlessStale(summary.status, "No task has ended recently."), [
        ["Image", ({ image, image_name }) => imageLink(image, image_name)],
        ["Status", ({ status }) => stateBadge(status)],
        ["Result", ({ message }) => message, "prose"],
        ["Method", ({ method }) => method],
        ["Took", ({ created_at, updated_at }) => duration(updated_at - created_at), "number"],
        ["Ended", ({ updated_at }) => ago(updated_at, now), "number"],
      ])),
    ];
  },
};

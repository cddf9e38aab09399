// The background workers of a node, and what they have found.

import { get } from "../api.js";
import { html } from "../dom.js";
import { count, size } from "../format.js";
import { unlockForm } from "../unlock.js";
import { ago, badge, heading, muted, panel, stateBadge, table } from "../widgets.js";

/** @import { Child, NodeSummary, Page, Worker } from "../types.js" */

/** @type {(worker: Worker) => Child} */
const workerName = ({ name, store }) => [name, store && muted(` ${store}`)];

/** @param {Worker[]} all */
function findings(all) {
  const rows = all.flatMap((worker) => {
    const failure = { subject: "its last step", wrong: worker.last_error ?? "", remedy: "see the node's log" };
    const found = [...(worker.activity === "failing" ? [failure] : []), ...(worker.report.findings ?? [])];
    return found.map((finding) => ({ worker, ...finding }));
  });
  const whenEmpty = all.some(({ paused }) => paused)
    ? "No running worker reports a problem. What the paused ones would find is unknown."
    : "No worker reports a problem.";
  return panel("Findings", rows.length > 0 && count(rows.length), table(rows, whenEmpty, [
    ["Worker", ({ worker }) => workerName(worker)],
    ["Subject", ({ subject }) => subject, "prose"],
    ["Problem", ({ wrong }) => wrong, "prose"],
    ["Remedy", ({ remedy }) => remedy, "prose"],
  ]));
}

/** @type {Page<NodeSummary>} */
export const workers = {
  title: "Workers",
  async render({ summary: { now, authorized, status } }) {
    const all = /** @type {Worker[]} */ (await get("workers"));
    return [
      heading("Workers"),
      authorized && findings(all),
      panel("Background work", `on ${status.name}`, table(all, "This node runs no workers.", [
        ["Worker", (worker) => [workerName(worker), html("div", {}, muted(worker.description))], "prose"],
        ["State", ({ paused, activity, dry_run }) => [
          stateBadge(paused ? "paused" : activity),
          dry_run && badge("dry run", "warn"),
        ]],
        ["Findings", ({ finding_count: found }) => (found > 0 ? badge(count(found), "warn") : "0"), "number"],
        ["Backlog", ({ report }) => count(report.backlog), "number"],
        ["Found", ({ report }) => count(report.found), "number"],
        ["Resolved", ({ report }) => count(report.healed), "number"],
        ["Failed steps", ({ failures }) => count(failures), "number"],
        ["Data", ({ done }) => size(done.bytes), "number"],
        ["Last pass", ({ report }) => ago(Date.parse(report.last_pass ?? "") / 1000, now), "number"],
      ])),
      !authorized && unlockForm("Findings name tenants' images."),
    ];
  },
};

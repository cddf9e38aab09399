// The checks of `glimpse doctor`. The quick ones run when the page is first opened, and all of them on request.

import { get } from "../api.js";
import { html } from "../dom.js";
import { clock, count, plural } from "../format.js";
import { badge, heading, muted, panel, table } from "../widgets.js";

/** @import { CheckReport, Child, Page, Summary } from "../types.js" */
/** @typedef {{ time: number, report?: CheckReport, error?: string }} Result */

/** The checks that read all images, whole stores or other sites. */
const SLOW_CHECKS = ["sites", "registry", "sizes", "objects", "copies", "orphans"];
const QUICK_TIMEOUT_MS = 30_000;
const SLOW_TIMEOUT_MS = 3_600_000;

/** @type {string[]} */
let names = [];
/** @type {Set<string>} The check that is running, followed by those that wait for it. */
const queue = new Set();
/** @type {Map<string, Result>} */
const results = new Map();

/**
 * Runs one check at a time, which leaves the browser enough connections for its updates.
 * @param {boolean} includeSlow
 */
async function runChecks(includeSlow) {
  const isRunning = queue.size > 0;
  names.filter((name) => includeSlow || !SLOW_CHECKS.includes(name)).forEach((name) => queue.add(name));
  if (isRunning) return;
  for (const name of queue) {
    const result = await get(`doctor/${name}`, SLOW_CHECKS.includes(name) ? SLOW_TIMEOUT_MS : QUICK_TIMEOUT_MS)
      .then((/** @type {CheckReport} */ report) => ({ report }), ({ message }) => ({ error: message }));
    results.set(name, { ...result, time: Date.now() / 1000 });
    queue.delete(name);
  }
}

addEventListener("click", ({ target }) => {
  if (target instanceof HTMLButtonElement && target.name === "checks") runChecks(target.value === "all");
});

/** @type {(name: string) => Child} */
function verdict(name) {
  if (queue.has(name)) return badge([...queue][0] === name ? "running" : "waiting", "busy");
  const { report, error } = results.get(name) ?? {};
  if (!report) return [badge("not checked", error ? "bad" : "plain"), " ", error ?? muted("runs only on request")];
  if (report.found === 0) return badge("OK", "good");
  return report.well ? badge(plural(report.found, "warning"), "warn") : badge(plural(report.found, "problem"), "bad");
}

/** @type {(name: string) => Child} */
function findings(name) {
  const report = results.get(name)?.report;
  if (!report?.found) return false;
  const note = report.findings.length < report.found && `the first ${report.findings.length} of ${count(report.found)}`;
  return panel(name, note, table(report.findings, "", [
    ["Subject", (finding) => finding.named_subject ?? finding.subject, "prose"],
    ["Problem", ({ wrong }) => wrong, "prose"],
    ["Remedy", ({ remedy }) => remedy, "prose"],
  ]));
}

/** @type {Page<Summary>} */
export const doctor = {
  title: "Doctor",
  needsToken: true,
  async render({ summary: { status } }) {
    if (names.length === 0) {
      names = await get("doctor");
      runChecks(false);
    }
    const hasSlow = names.some((name) => SLOW_CHECKS.includes(name));
    return [
      heading("Doctor"),
      html("div", { class: "row" },
        hasSlow && html("button", { type: "button", name: "checks", value: "quick" }, "Run quick checks"),
        html("button", { type: "button", name: "checks", value: "all" }, "Run all checks"),
        hasSlow && muted("All checks together read every record and list every store.")),
      panel("Checks", `on ${status.name}`, table(names, "", [
        ["Check", (name) => name],
        ["Result", verdict, "prose"],
        ["Last run", (name) => {
          const result = results.get(name);
          return result && clock(result.time);
        }, "number"],
      ])),
      names.map(findings),
    ];
  },
};

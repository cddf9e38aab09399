// The checks of `glimpse doctor`. The quick ones run each time that the page is opened, and all of them on request.

import { RemoteError, get } from "../api.js";
import { html } from "../dom.js";
import { count, plural } from "../format.js";
import { address, ago, badge, code, heading, muted, notice, panel, prose, table } from "../widgets.js";

/** @import { CheckReport, Child, Finding, Page, Summary } from "../types.js" */
/** @typedef {{ time: number, report?: CheckReport, error?: Error }} Result */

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
/** Whether the page has been opened since the quick checks were last started. */
let isDue = true;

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
      .then((/** @type {CheckReport} */ report) => ({ report }), (/** @type {Error} */ error) => ({ error }));
    results.set(name, { ...result, time: Date.now() / 1000 });
    queue.delete(name);
  }
}

addEventListener("hashchange", () => (isDue = true));

addEventListener("click", ({ target }) => {
  if (target instanceof HTMLButtonElement && target.name === "checks") runChecks(target.value === "all");
});

/** @type {(name: string) => Child} */
function verdict(name) {
  if (queue.has(name)) return badge([...queue][0] === name ? "running" : "waiting", "busy");
  const { report, error } = results.get(name) ?? {};
  if (error) return [badge("not checked", "bad"), " ", prose(error.message)];
  if (!report) return [badge("not checked", "plain"), " ", muted("runs only on request")];
  if (report.found === 0) return badge("OK", "good");
  if (report.well) return badge(plural(report.found, "warning"), "warn");
  const warnings = report.findings.filter(({ severity }) => severity === "warning").length;
  const problems = badge(plural(report.found - warnings, "problem"), "bad");
  return [problems, warnings > 0 && [" ", badge(plural(warnings, "warning"), "warn")]];
}

/** @type {(finding: Finding) => Child} Links to the image that a finding is about. */
function subject({ subject: plain, named_subject: named, image: id }) {
  return id ? html("a", { href: address("image", { id }) }, named ?? plain) : named ?? plain;
}

/** @type {(name: string) => Child} */
function findings(name) {
  const { report, time } = results.get(name) ?? {};
  if (!report?.found || !time || queue.has(name)) return false;
  const listed = report.findings.length;
  const part = listed < report.found && `, the first ${listed} of ${count(report.found)}`;
  return panel(name, [ago(time, Date.now() / 1000), part], table(report.findings, "", [
    ["Subject", subject, "prose"],
    ["Problem", ({ wrong }) => wrong, "prose"],
    ["Remedy", ({ remedy }) => remedy, "prose"],
  ]));
}

/** @param {string} name */
function remoteAdvice(name) {
  const { hostname: host } = location;
  const port = location.port || "9295";
  return notice("warn", `Checks run only from the machine of ${name}.`, [
    "Run ", code("glimpse doctor"), " there, or forward the port with ",
    code(`ssh -L ${port}:127.0.0.1:${port} ${host}`), " and open ", code(`http://localhost:${port}/`),
    ". If ", code("admin.listen"), " names a single address, put that in place of 127.0.0.1.",
  ]);
}

/** @type {Page<Summary>} */
export const doctor = {
  title: "Doctor",
  needsToken: true,
  async render({ summary: { status } }) {
    if (isDue) {
      names = await get("doctor");
      isDue = false;
      runChecks(false);
    }
    if ([...results.values()].some(({ error }) => error instanceof RemoteError)) {
      return [heading("Doctor"), remoteAdvice(status.name)];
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
        ["Last run", (name) => ago(results.get(name)?.time ?? null, Date.now() / 1000), "number"],
      ])),
      names.map(findings),
    ];
  },
};

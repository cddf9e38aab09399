// The first panel of a node's overview, which shows the node's findings. The node decides what needs attention.

import { html } from "./dom.js";
import { count } from "./format.js";
import { address, badge, muted, notice, panel, prose } from "./widgets.js";

/** @import { Child, EdgeList, Finding, FindingList, NodeSummary, SpaceList } from "./types.js" */

/** @type {Record<string, string | undefined>} The page with the details, by code. The default is Doctor. */
const PAGES = {
  backup: "workers",
  copies: "images?copies=short",
  edges: "edges",
  failed_import: "tasks?status=failure",
  space: "usage",
  worker: "workers",
};

/** @type {(finding: Finding) => Child} */
function row({ code, severity, subject, named_subject: named, image, wrong, remedy }) {
  const href = image ? address("image", { id: image }) : address(PAGES[code] ?? "doctor");
  return [
    html("dt", {}, badge(code.replaceAll("_", " "), severity === "warning" ? "warn" : "bad")),
    html("dd", {},
      html("a", { href }, html("bdi", {}, named ?? subject)), ": ", prose(wrong),
      html("div", {}, muted(prose(remedy)))),
  ];
}

/** @type {(summary: NodeSummary, list: FindingList, space: SpaceList | null, edges: EdgeList | null) => Child} */
export function attention({ status, authorized }, { findings, total }, space, edges) {
  const unchecked = [!space && "free space", !edges && `edges${authorized ? "" : " (needs the admin token)"}`];
  const note = [
    total > findings.length && `${count(total - findings.length)} more are not shown.`,
    unchecked.some(Boolean) && `Not checked: ${unchecked.filter(Boolean).join(", ")}.`,
  ].filter(Boolean).join(" ");

  const all = [...findings, ...edges?.findings ?? []];
  const isServing = Object.values(status.service).every(({ state }) => state === "work");
  if (all.length === 0) return isServing && notice("good", "Nothing needs attention.", note);
  return panel("Needs attention", note, html("dl", { class: "facts attention" }, all.map(row)));
}

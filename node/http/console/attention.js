// The first panel of a node's overview, which lists what the operator should look at.

import { html } from "./dom.js";
import { count, duration, plural, size } from "./format.js";
import { failureAndAdvice } from "./image-state.js";
import { isSilent } from "./pages/edges.js";
import { WARNING_SECONDS } from "./pages/usage.js";
import { address, badge, imageLink, notice, panel, prose } from "./widgets.js";

/** @import { Child, EdgeList, FailedImports, NodeSummary, Requests, SpaceList, Worker } from "./types.js" */
/** @typedef {[tone: "bad" | "warn", subject: string, text: Child, page?: string]} Item */

const MIN_FREE_FRACTION = 0.1;
const MAX_ERROR_FRACTION = 0.01;

/** @type {(summary: NodeSummary) => Generator<Item>} */
function* nodeItems({ status, backup }) {
  for (const reason of status.not_ready) yield ["bad", "not ready", reason];
  if (status.images.lost > 0) yield ["bad", "images", `${count(status.images.lost)} lost`, "images?copies=short"];
  if (backup?.problem) yield ["bad", "backup", `the scheduled backup is ${backup.problem}`, "workers"];
}

/** @type {(space: SpaceList, now: number) => Generator<Item>} */
function* spaceItems({ stores, nodes }, now) {
  const parts = nodes.map((part) => ({ ...part, name: `${part.store} on ${part.name}` }));
  for (const { name, free_bytes: free, total_bytes: total, uploadable_bytes, full_at: full } of [...stores, ...parts]) {
    if (free === 0 || uploadable_bytes === 0) {
      yield ["bad", "space", `store ${name} has no room for uploads`, "usage"];
    } else if (free !== null && total && free < total * MIN_FREE_FRACTION) {
      yield ["warn", "space", `store ${name} has only ${size(free)} of ${size(total)} free`, "usage"];
    } else if (full !== null && full - now < WARNING_SECONDS) {
      yield ["warn", "space", `store ${name} will be full in ${duration(full - now)}`, "usage"];
    }
  }
}

/** @type {(requests: Requests) => Generator<Item>} */
function* requestItems({ requests, errors }) {
  if (errors > requests * MAX_ERROR_FRACTION) {
    yield ["bad", "errors", `${count(errors)} of ${plural(requests, "request")} got a 5xx status; see this node's log`];
  }
}

/** @type {(workers: Worker[]) => Generator<Item>} */
function* workerItems(workers) {
  for (const { name, store, activity, paused, dry_run, finding_count: found } of workers) {
    const worker = store ? `${name} (${store})` : name;
    if (activity === "failing") yield ["bad", "worker", `${worker} is failing`, "workers"];
    else if (found > 0) yield ["warn", "worker", `${worker} has ${plural(found, "finding")}`, "workers"];
    else if (paused) yield ["warn", "worker", `${worker} is paused`, "workers"];
    else if (dry_run) yield ["warn", "worker", `${worker} is in a dry run`, "workers"];
  }
}

/** @type {(failures: FailedImports) => Generator<Item>} */
function* importItems({ newest, total }) {
  for (const failure of newest) {
    yield ["warn", "failed import", [imageLink(failure.image, failure.image_name), ": ", failureAndAdvice(failure)]];
  }
  if (total > newest.length) {
    const more = plural(total - newest.length, newest.length > 0 ? "further import" : "import");
    yield ["warn", "import", `${more} failed; Tasks has the reasons`, "tasks?status=failure"];
  }
}

/** @type {(warning: { key: string, message: string }) => Item} */
const warningItem = ({ key, message }) =>
  ["warn", key, message, message.includes("`glimpse doctor") ? "doctor" : undefined];

/** @type {(list: EdgeList) => Generator<Item>} */
function* edgeItems({ edges }) {
  const silent = edges.filter(isSilent).length;
  const troubled = edges.filter((edge) => !isSilent(edge) && edge.report.problem_count > 0).length;
  if (silent > 0) yield ["warn", "edges", `no contact with ${plural(silent, "edge")}`, "edges"];
  if (troubled > 0) yield ["warn", "edges", `problems on ${plural(troubled, "edge")}`, "edges"];
}

/**
 * @param {NodeSummary} summary
 * @param {{
 *   workers: Worker[], requests: Requests,
 *   imports: FailedImports | null, space: SpaceList | null, edges: EdgeList | null,
 * }} reports
 */
export function attention(summary, { workers, requests, imports, space, edges }) {
  const items = [
    ...nodeItems(summary),
    ...requestItems(requests),
    ...(space ? spaceItems(space, summary.now) : []),
    ...workerItems(workers),
    ...(imports ? importItems(imports) : []),
    ...(edges ? edgeItems(edges) : []),
    // The node lists advice on its configuration first, and outages after it.
    ...summary.status.warnings.map(warningItem).reverse(),
  ];
  items.sort(([a], [b]) => Number(b === "bad") - Number(a === "bad"));

  const unchecked = [
    !space && "free space",
    imports ? !imports.is_complete && "older imports" : "imports",
    !edges && `edges${summary.authorized ? "" : " (needs the admin token)"}`,
  ];
  const note = unchecked.some(Boolean) && `Not checked: ${unchecked.filter(Boolean).join(", ")}.`;
  const isServing = Object.values(summary.status.service).every(({ state }) => state === "work");
  if (items.length === 0) return isServing && notice("good", "Nothing needs attention.", note);
  const rows = items.map(([tone, subject, text, page]) => [
    html("dt", {}, badge(subject, tone)),
    html("dd", {}, page ? html("a", { href: address(page) }, prose(text)) : prose(text)),
  ]);
  return panel("Needs attention", note, html("dl", { class: "facts attention" }, rows));
}

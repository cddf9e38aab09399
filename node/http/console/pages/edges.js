// The edges that have reported to any node. Anyone can send a report, so only its address and its project
// are verified.

import { get } from "../api.js";
import { html } from "../dom.js";
import { count, percent, plural, size } from "../format.js";
import { ago, badge, clipped, heading, muted, notice, panel, prose, table } from "../widgets.js";

/** @import { Child, EdgeContact, EdgeList, NodeSummary, Page } from "../types.js" */

/** @type {(edge: EdgeContact) => number} */
const urgency = (edge) => (edge.is_silent ? 2 : Math.min(edge.report.problem_count, 1));

/** @type {(edge: EdgeContact) => Child} Nothing is clipped, because hosts' names often differ only at the end. */
const nameAndHost = ({ report: { name, host } }) =>
  [html("div", {}, html("bdi", {}, name)), host !== name && muted(html("bdi", {}, host))];

/** @type {(edge: EdgeContact) => Child} */
function state(edge) {
  if (edge.is_silent) return badge("no contact", "bad");
  return edge.report.problem_count > 0 ? badge("has problems", "warn") : badge("connected", "good");
}

/** @type {(edge: EdgeContact) => Child} */
function problems({ report: { problems: listed, problem_count: total } }) {
  if (total === 0) return muted("none");
  const more = total - listed.length;
  const rest = more > 0 && muted(`and ${count(more)} more`);
  return [listed.map((text) => html("div", {}, html("bdi", {}, prose(text)))), rest];
}

/** @type {(edge: EdgeContact) => Child} */
function fromPeers({ report: { peer_bytes: peers, upstream_bytes: upstream } }) {
  if (!peers) return muted(size(peers));
  return `${size(peers)} (${percent(peers / (peers + (upstream ?? 0)))})`;
}

/** @type {Page<NodeSummary>} */
export const edges = {
  title: "Edges",
  needsToken: true,
  refreshSeconds: 10,
  async render({ summary: { now } }) {
    const { edges: all, missing_nodes: missing } = /** @type {EdgeList} */ (await get("edges"));
    const { compare } = new Intl.Collator("en", { numeric: true });
    all.sort((a, b) => urgency(b) - urgency(a) || compare(a.report.name, b.report.name));
    const connected = all.filter((edge) => !edge.is_silent).length;
    const whenEmpty = "No edge has reported.";
    return [
      heading("Edges", muted(`${count(connected)} of ${plural(all.length, "edge")} connected`)),
      missing.length > 0 && notice("warn", "Incomplete:", `there is no list from ${missing.join(", ")}.`),
      panel("Last 24 hours", "only the address and the project are verified", table(all, whenEmpty, [
        ["Edge", nameAndHost, "prose"],
        ["State", (edge) => [html("div", {}, state(edge)), muted(["seen ", ago(now - edge.age_seconds, now)])]],
        ["Address", ({ address }) => clipped(address), "narrow"],
        ["Project", ({ project }) => (project === null ? muted("no login") : clipped(project)), "narrow"],
        ["Version", ({ report }) => clipped(report.version), "narrow"],
        ["From peers", fromPeers, "number"],
        ["Problems", problems, "prose"],
      ], all.length)),
    ];
  },
};

// The first page of an edge: the link to its upstream, its traffic, and the other edges of its site or group.

import { inBackground } from "../api.js";
import { html } from "../dom.js";
import { count, duration, percent, plural, rate, size } from "../format.js";
import { offlinePanel } from "../offline.js";
import { rangeLinks, trafficPlots, trafficSamples } from "../traffic.js";
import {
  OUTLOOK_TONES, address, badge, code, columns, facts, heading, notReadyReasons, notice, outlookNotice, panel, prose,
  readiness, table, tiles, warningCount, warningPanel,
} from "../widgets.js";

/** @import { Child, EdgeSummary, Endpoint, Page, Sharing } from "../types.js" */

/** @type {() => Promise<Record<string, number> | null>} The number of problems in each of Doctor's checks. */
const latestProblems = inBackground("problems");

/** @param {EdgeSummary["status"]} status The edge stays ready whatever its upstream does, which would mislead. */
function stateBadge(status) {
  const { offline, downloads: { state } } = status.edge;
  if (state === "work" || status.not_ready.length > 0) return readiness(status);
  return badge(offline ? "offline" : "degraded", OUTLOOK_TONES[state]);
}

/** @type {(edge: EdgeSummary["status"]["edge"]) => [string, string, Child]} */
function upstreamTile({ offline_seconds: offline, downloads, link: { bytes } }) {
  if (offline !== null) return ["Upstream", "Offline", badge(`for ${duration(offline)}`, "bad")];
  return ["Upstream", downloads.state === "work" ? "Online" : "Failing", `${size(bytes)} received`];
}

/** @type {(counts: Record<string, number> | null, peerProblems: string[]) => Element} */
function problemNotices(counts, peerProblems) {
  const failing = Object.entries(counts ?? {}).filter(([, found]) => found > 0);
  const checks = failing.map(([name, found]) => `${name} (${count(found)})`).join(", ");
  return html("div", { class: "notices", hidden: !checks && peerProblems.length === 0 },
    checks && notice("warn", "Doctor finds problems:", html("a", { href: address("doctor") }, checks)),
    peerProblems.map((problem) => notice("warn", "Other edges:", problem)));
}

/** @type {(endpoints: Endpoint[], whenEmpty: string) => Element} */
const endpointTable = (endpoints, whenEmpty) => table(endpoints, whenEmpty, [
  ["Address", ({ url }) => code(url)],
  ["State", ({ up, cause }) => (up ? badge("up", "good") : [badge("down", "bad"), " ", prose(cause)]), "prose"],
]);

/** @type {(edge: EdgeSummary["status"]["edge"], sharing: Sharing) => Element} */
function sharingPanel({ site, link: { bytes } }, { address: own, group, peers, problem }) {
  const received = site.received_bytes;
  const hosts = peers !== null && count(peers);
  return panel("Sharing with other hosts", "", facts([
    ["Other hosts", problem === null ? hosts : [badge("not announced", "warn"), " ", prose(problem)]],
    ["Group", group],
    ["This host's address", own !== null && code(own)],
    ["Received from them", `${size(received)}, ${percent(received / Math.max(received + bytes, 1))} of all received`],
    ["Sent to them", size(site.sent_bytes)],
  ]));
}

/** @type {Page<EdgeSummary>} */
export const link = {
  title: "Overview",
  async render(view) {
    const { status, cache } = view.summary;
    const { edge } = status;
    const { served_bytes: served, saved_bytes: saved, site } = edge;
    return [
      heading("Overview", stateBadge(status), warningCount(status), rangeLinks("overview", view)),
      notReadyReasons(status),
      html("div", { id: "service" }, outlookNotice("Downloads", edge.downloads)),
      problemNotices(await latestProblems(), site.problems),
      offlinePanel(view.summary),
      warningPanel(status),
      tiles([
        upstreamTile(edge),
        ["Served", size(served), "since the start"],
        ["Saved on the link", size(saved), served > 0 ? `${percent(saved / served)} of served data` : "nothing served"],
        ["Disk cache", size(cache.disk_used), `of ${size(cache.disk_size)}, ${plural(edge.images, "image")}`],
        ["Boot sets", count(edge.boot_sets), `${count(edge.boot_sets_held)} fully cached`],
      ]),
      trafficPlots(view, await trafficSamples(view)),
      columns(
        panel("Link to the upstream", "", facts([
          ["Rate limit", edge.link.rate > 0 ? rate(edge.link.rate) : "none"],
          ["Requests in flight", `${edge.link.in_flight} of ${edge.link.parallel}`],
          ["Requests waiting", count(edge.link.waiting)],
        ]), endpointTable(edge.upstream, "")),
        edge.sharing ? sharingPanel(edge, edge.sharing) : panel("Other edges of the site", "", facts([
          ["Received from them", size(site.received_bytes)],
          ["Sent to them", size(site.sent_bytes)],
        ]), endpointTable(site.peers, "This edge knows no other edges."))),
    ];
  },
};

// The first page of a node: whether clients are served, what needs attention, quorum, space, traffic and the members.

import { get, inBackground } from "../api.js";
import { attention } from "../attention.js";
import { html } from "../dom.js";
import { MISSING, build, count, duration, plural, size } from "../format.js";
import { rangeLinks, trafficPlots, trafficSamples } from "../traffic.js";
import { badge, clipped, code, heading, muted, outlookNotice, panel, readiness, table, tiles } from "../widgets.js";

/** @import { Child, EdgeList, FindingList, Member, NodeSummary, Page } from "../types.js" */
/** @import { Requests, Sample, SpaceList } from "../types.js" */
/** @typedef {NodeSummary["status"]} Status */

/** @type {() => Promise<SpaceList | null>} */
const latestSpace = inBackground("space");
/** @type {() => Promise<EdgeList | null>} */
const latestEdges = inBackground("edges");

const KINDS = /** @type {const} */ (["reads", "changes", "uploads"]);

/** @param {Status} status Says whether reads, changes and uploads work. Those with the same outlook share a line. */
function serviceNotices({ service }) {
  const notices = KINDS.map((kind) => {
    const { state, cause } = service[kind];
    const alike = KINDS.filter((other) => service[other].state === state && service[other].cause === cause);
    const subject = new Intl.ListFormat("en-GB").format(alike).replace(/^./, (letter) => letter.toUpperCase());
    return alike[0] === kind && outlookNotice(subject, service[kind]);
  });
  return html("div", { id: "service", class: "notices" }, notices);
}

/** @param {Status} status A node that is ready is not shown in green while its clients are not served. */
function headline(status) {
  const isServing = Object.values(status.service).every(({ state }) => state === "work");
  return isServing || status.not_ready.length > 0 ? readiness(status) : badge("degraded", "warn");
}

/** @type {(summary: NodeSummary) => [string, string, Child]} */
function quorumTile({ status: { cluster }, members }) {
  if (!cluster) return ["Cluster", "1 node", "standalone"];
  if (!cluster.quorum) return ["Cluster", plural(members.length, "node"), "no quorum reported"];
  const { voters, reachable, margin } = cluster.quorum;
  const detail = margin < 0 ? badge("quorum lost", "bad")
    : margin === 0 ? badge("no voter may fail", reachable < voters ? "warn" : "plain")
    : `${plural(margin, "voter")} may fail`;
  return ["Quorum", `${reachable} of ${voters}`, detail];
}

/** @param {NodeSummary} summary */
function copyHealth({ status: { images, not_ready }, defective_copies: defective }) {
  const { lost, unavailable, short_of_reachable_copies: short, current } = images;
  if (lost > 0) return badge(`${count(lost)} lost`, "bad");
  if (unavailable > 0) return badge(`${count(unavailable)} unavailable`, "bad");
  if (short > 0) return badge(`${count(short)} short of copies`, "warn");
  if (defective > 0) return badge(`${count(defective)} defective ${defective === 1 ? "copy" : "copies"}`, "warn");
  return current && not_ready.length === 0 ? "none short of copies" : badge("copies unknown", "plain");
}

/** @type {(summary: NodeSummary) => [string, string, Child]} */
function backupTile({ backup, now }) {
  if (!backup) return ["Last backup", "Unknown", "not scheduled on this node"];
  const age = backup.taken_at ? `${duration(now - backup.taken_at)} ago` : "Unknown";
  return ["Last backup", age, backup.problem ? badge(backup.problem, "bad") : "scheduled, of the registry"];
}

/**
 * Shows the default store. Stores can share a file system, so a sum over them would be wrong.
 * @type {(summary: NodeSummary, space: SpaceList | null) => [string, string, Child]}
 */
function spaceTile({ stores, status }, space) {
  const name = stores.find((store) => store.default)?.name ?? "";
  const { free_bytes: free = null, uploadable_bytes: uploadable } = space?.stores.find((it) => it.name === name) ?? {};
  const canUpload = uploadable !== undefined && status.service.uploads.state !== "fail";
  const detail = canUpload ? `${size(uploadable)} can be uploaded to ${name}` : `in store ${name}`;
  return ["Free space", free === null ? "Unknown" : size(free), detail];
}

/** @type {(samples: Sample[]) => Requests} */
function requestsDuring(samples) {
  const [first, last] = [samples[0], samples.at(-1)];
  if (!first || !last) return { requests: 0, errors: 0 };
  return { requests: last.requests - first.requests, errors: last.errors - first.errors };
}

/** @type {(requests: Requests) => [string, string, Child]} The rate is rounded up, so that 0% means no error. */
function errorTile({ requests, errors }) {
  if (requests === 0) return ["Error rate", MISSING, "no requests on this node"];
  const detail = `${count(errors)} of ${plural(requests, "request")} on this node`;
  return ["Error rate", `${Math.ceil(errors * 1000 / requests) / 10}%`, detail];
}

/** @type {(member: Member, status: Status) => Child} */
function memberState({ name }, status) {
  if (name === status.name) return readiness(status);
  const peer = status.cluster?.peers[name];
  if (!peer) return badge("unknown", "plain");
  if (!peer.reachable) return badge("unreachable", "bad");
  if (peer.not_serving) return badge("not serving", "bad");
  return peer.far_behind ? badge("far behind", "warn") : badge("reachable", "good");
}

/** @param {NodeSummary} summary */
function memberTable({ status, members }) {
  const { cluster } = status;
  const note = cluster && `as seen from ${status.name}${cluster.quorum ? `, term ${status.registry.term}` : ""}`;
  const whenEmpty = cluster ? "Unknown: this node cannot read the list of members." : "This node is not in a cluster.";
  return panel("Members", note, table(members, whenEmpty, [
    ["Name", ({ name }) => [clipped(name), name === status.name && muted(" (this node)")]],
    ["State", (member) => [
      memberState(member, status),
      cluster?.draining.includes(member.name) && badge("draining", "warn"),
    ]],
    ["Role", ({ role }) => (role === "leader" ? badge(role, "busy") : role)],
    ["Address", ({ address }) => code(address)],
    ["Zone", ({ zone }) => clipped(zone)],
    ["Version", build],
    ["Log entries behind", ({ name }) => count(cluster?.peers[name]?.behind), "number"],
  ]));
}

/** @type {Page<NodeSummary>} */
export const overview = {
  title: "Overview",
  async render(view) {
    const { status, cache, authorized } = view.summary;
    const { downloads, uploads, connections } = status.load;
    const [samples, findings, space, edges] = await Promise.all([
      trafficSamples(view),
      /** @type {Promise<FindingList>} */ (get("findings")),
      latestSpace(),
      authorized ? latestEdges() : null,
    ]);
    const requests = requestsDuring(samples);
    const uptime = muted(`up ${duration(status.uptime_seconds)}`);
    return [
      heading("Overview", headline(status), uptime, rangeLinks("overview", view)),
      serviceNotices(status),
      attention(view.summary, findings, space, edges),
      tiles([
        quorumTile(view.summary),
        ["Images", count(status.registry.images), copyHealth(view.summary)],
        spaceTile(view.summary, space),
        errorTile(requests),
        backupTile(view.summary),
        ["Disk cache", size(cache.disk_used), `of ${size(cache.disk_size)}`],
        ["Downloads", count(downloads), `${plural(uploads, "upload")}, ${plural(connections, "connection")}`],
      ]),
      trafficPlots(view, samples),
      memberTable(view.summary),
    ];
  },
};

// One image: its record, copies, space and clones, properties, members and holds, its chunks and last downloads.

import { get, inBackground } from "../api.js";
import { chunksIn, drawChunkMap } from "../chunk-map.js";
import { html } from "../dom.js";
import { count, latency, plural, size, utc } from "../format.js";
import { copyCount, coverageNote, isDamaged, lastUse } from "../image-state.js";
import {
  address, ago, badge, clipped, code, columns, empty, facts, heading, muted, notice, panel, projectLink, projectName,
  prose, stateBadge, table, unlessStale,
} from "../widgets.js";

/** @import { Child, ImageDetail, ImageUsage, NodeSummary, Page } from "../types.js" */

const MAX_NAMED_CLONES = 10;

/** @type {{ id: string, get: () => Promise<ImageUsage | null> } | null} The usage of the image that was shown last. */
let latestUsage = null;

/** @type {(image: ImageDetail) => Child} Says what is wrong with the image, and what to do. */
function problems({ copies: all, copy_count: { lost }, import_failure: failure, deletion }) {
  const faulty = all.filter(({ defect, finding }) => defect ?? finding).map((copy) => {
    const place = `store ${copy.store}${copy.node ? ` on ${copy.node}` : ""}`;
    const remedy = copy.finding?.remedy ?? "the replicator rebuilds the copy if it finds the data";
    return notice("bad", `The copy in ${place} is ${isDamaged(copy) ? "damaged" : "unreadable"}:`, `${remedy}.`);
  });
  const isLost = lost || (all.length > 0 && all.every(isDamaged));
  const notices = [
    deletion && notice("warn", "Deleted:", `${deletion}.`),
    isLost && notice("bad", "No intact copy is left.", "Restore one from a backup, or upload the data as a new image."),
    ...faulty,
    failure && notice("bad", "Import:", `${failure.wrong}; ${failure.remedy}.`),
  ];
  return html("div", { class: "notices", hidden: !notices.some(Boolean) }, notices);
}

/** @type {(image: ImageDetail, usage: ImageUsage | null, now: number) => Element} */
function record(image, usage, now) {
  const { owner, owner_name: name, checksum } = image;
  const used = usage?.used_bytes ?? null;
  return panel("Record", "", facts([
    ["ID", code(image.id)],
    ["Project", owner && [
      html("a", { href: address("images", { by: "owner", q: owner }) }, html("bdi", {}, name ?? owner)),
      name && [" ", muted(code(owner))],
    ]],
    ["Visibility", `${image.visibility}${image.hidden ? ", hidden" : ""}`],
    ["Protected", image.protected ? "yes" : "no"],
    ["Format", image.disk_format],
    ["Size", [size(image.size), image.virtual_size !== null && muted(` (virtual ${size(image.virtual_size)})`)]],
    ["On disk", used === null ? muted("unknown") : [size(used), muted(" with all copies")]],
    ["MD5", checksum && code(checksum)],
    ["Tags", image.tags.length > 0 && image.tags.map((tag, index) => [index > 0 && ", ", html("bdi", {}, tag)])],
    ["Created", utc(image.created_at)],
    ["Last use", [lastUse(image, image.coverage, now), html("div", {}, muted(coverageNote(image.coverage)))]],
  ]));
}

/** @type {(image: ImageDetail, status: NodeSummary["status"]) => Element} */
function copies(image, status) {
  const whenEmpty = unlessStale(status, "The image has no data in any store.");
  return panel("Copies", copyCount(image), table(image.copies, whenEmpty, [
    ["Store", ({ store }) => clipped(store)],
    ["Node", ({ node }) => clipped(node)],
    ["State", ({ defect, finding, problem }) => {
      if (defect ?? finding) return badge((defect ?? finding?.wrong ?? "").replaceAll("_", " "), "bad");
      return problem ? [badge("unreadable", "warn"), " ", prose(problem)] : badge("healthy", "good");
    }, "prose"],
  ]));
}

/** @type {(image: ImageDetail) => Promise<ImageUsage | null>} The stores are asked in the background: they may hang. */
function measure({ id }) {
  if (latestUsage?.id !== id) latestUsage = { id, get: inBackground(`usage/${id}`) };
  return latestUsage.get();
}

/** @type {(usage: ImageUsage | null, now: number) => Element} */
function spaceAndClones(usage, now) {
  if (usage === null) return panel("Space and clones", "", empty("The stores have not responded yet."));

  const missing = usage.missing_stores;
  return panel("Space and clones", "without Ceph's replicas",
    missing.length > 0 && notice("warn", "Incomplete:", `there is no response from ${missing.join(", ")}.`),
    facts([
      ["Used", usage.used_bytes === null ? muted("unknown") : size(usage.used_bytes)],
      ["Downloaded whole under /raw", usage.raw_download_at === null ? "no" : ago(usage.raw_download_at, now)],
      ["By a service, without /raw", usage.service_download_at === null ? "no" : ago(usage.service_download_at, now)],
    ]),
    table(usage.objects, "The image takes no space.", [
      ["Kind", ({ kind }) => kind.replaceAll("_", " ")],
      ["Store", ({ store, node }) => [clipped(store), node && muted(` on ${node}`)]],
      ["Used", ({ used_bytes: used }) => (used === null ? muted("unknown") : size(used)), "number"],
      ["Clones", ({ clone_count: total }) => (total === null ? muted("unknown") : count(total)), "number"],
      ["Names of the clones", ({ clones }) =>
        clones.slice(0, MAX_NAMED_CLONES).join(", ") + (clones.length > MAX_NAMED_CLONES ? ", …" : ""), "prose"],
    ]));
}

/** @type {(image: ImageDetail, status: NodeSummary["status"]) => Element} */
function properties(image, status) {
  return panel("Properties", "", table(image.properties, unlessStale(status, "The image has no properties."), [
    ["Name", ({ name }) => clipped(name)],
    ["Value", ({ value }) => html("bdi", {}, value), "prose"],
  ]));
}

/** @type {(image: ImageDetail, status: NodeSummary["status"]) => Element} */
function members(image, status) {
  const note = image.members.length > 0 && image.visibility !== "shared" && "no effect unless the visibility is shared";
  return panel("Members", note, table(image.members, unlessStale(status, "The image has no members."), [
    ["Project", ({ project, name }) => projectLink(project, name)],
    ["Status", (member) => stateBadge(member.status)],
  ]));
}

/** @type {(image: ImageDetail, status: NodeSummary["status"]) => Element} */
function holds(image, status) {
  const note = "keep the data readable for edges after a deletion";
  return panel("Holds", note, table(image.holds, unlessStale(status, "The image has no holds."), [
    ["Project", ({ project, name }) => projectName(project, name)],
    ["Expires", ({ expires_at }) => utc(expires_at)],
  ]));
}

/** @type {(image: ImageDetail, now: number) => Element} */
function chunks(image, now) {
  if (image.chunks === 0) return panel("Chunks", "", empty("The image has no data, or no node has read it yet."));
  return panel("Chunks", `${plural(image.chunks, "chunk")} of 1 MiB`, drawChunkMap(image), table(image.nodes, "", [
    ["Node", ({ node }) => clipped(node)],
    ["In memory", (node) => chunksIn(node, "memory"), "number"],
    ["On disk", (node) => chunksIn(node, "disk"), "number"],
    ["In local store", (node) => chunksIn(node, "store"), "number"],
    ["Not on the node", (node) => chunksIn(node, "absent"), "number"],
    ["Downloads from cache", ({ map }) => count(map?.hits), "number"],
    ["Last download", ({ map }) => ago(map?.last_download ?? null, now), "number"],
  ]));
}

/** @type {(image: ImageDetail, now: number) => Element} */
function downloads(image, now) {
  const rows = image.nodes.flatMap(({ map }) => map?.downloads ?? []).toSorted((a, b) => b.ended_at - a.ended_at);
  const silent = image.nodes.filter(({ error }) => error).map(({ node }) => node);
  const note = silent.length > 0 && `without ${silent.join(", ")}`;
  return panel("Last downloads", note, table(rows, "No node remembers a download of this image.", [
    ["Ended", (row) => ago(row.ended_at, now)],
    ["Node", (row) => clipped(row.node)],
    ["Request", (row) => clipped(row.request_id)],
    ["Sent", (row) => size(row.bytes), "number"],
    ["Took", (row) => latency(row.seconds), "number"],
    ["Mostly", (row) => prose(row.cause), "prose"],
  ]));
}

/** @type {Page<NodeSummary>} */
export const image = {
  title: "Image",
  parent: "images",
  needsToken: true,
  refreshSeconds: 5,
  async render({ summary: { now, status, stores }, parameters }) {
    const query = new URLSearchParams({ id: parameters.get("id") ?? "" });
    const found = /** @type {ImageDetail} */ (await get(`image?${query}`));
    const usage = await measure(found);
    return [
      heading(html("bdi", {}, found.name?.trim() ? found.name : "Unnamed image"), stateBadge(found.status)),
      problems(found),
      columns(record(found, usage, now), copies(found, status)),
      stores.some(({ type }) => type === "rbd") && spaceAndClones(usage, now),
      properties(found, status),
      columns(members(found, status), holds(found, status)),
      chunks(found, now),
      downloads(found, now),
    ];
  },
};

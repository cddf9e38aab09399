// What an offline edge can still serve, to whom and until when.

import { html } from "./dom.js";
import { count, duration, plural, utc } from "./format.js";
import { unlockForm } from "./unlock.js";
import { badge, bar, clipped, code, muted, outlookNotice, panel, table } from "./widgets.js";

/** @import { Child, EdgeSummary, OfflineImage } from "./types.js" */

/** @type {(id: string, name: string | null | undefined) => Child} An edge has no page for an image to link to. */
export const imageTitle = (id, name) => (name?.trim() ? [html("div", {}, clipped(name)), muted(code(id))] : code(id));

/**
 * The element exists even while downloads work, so that an outage does not replace the elements after it.
 * @param {EdgeSummary} summary
 */
export function outageNotice({ status: { edge: { downloads } } }) {
  const isWorking = downloads.state === "work";
  return html("div", { hidden: isWorking }, !isWorking && outlookNotice("Downloads", downloads));
}

/** @type {(image: OfflineImage, now: number) => Child} */
function callers({ access }, now) {
  if (access.length === 0) return [badge("nobody", "bad"), " No authorization is valid."];
  return access.map(({ callers: who, until }) => [
    html("div", {}, html("bdi", {}, who)),
    html("div", {}, muted(`until ${utc(until)} at the latest (${duration(until - now)})`)),
  ]);
}

/** @type {(image: OfflineImage) => Child} */
function extent({ access, cached_chunks: cached, data_chunks: all }) {
  if (access.length === 0) return badge("nothing", "bad");
  if (cached === all) return badge("whole image", "good");
  return badge(cached > 0 ? "cached parts only" : "record only", "warn");
}

/** @type {(summary: EdgeSummary) => Child} */
export function offlinePanel({ status: { edge: { offline, site } }, authorized, now }) {
  if (!offline || offline.image_count === 0) return false;
  if (!authorized) return unlockForm("The images that this edge can serve, and their users, are tenants' data.");
  const { images, image_count: total } = offline;
  const note = [
    images.length < total ? `${count(images.length)} of ${count(total)}` : plural(total, "image"),
    site.peers.length > 0 && "; other edges of the site may have the missing data",
  ];
  return panel("While offline", note, table(images, "", [
    ["Image", ({ id, name }) => imageTitle(id, name)],
    ["Serves", extent],
    ["To", (image) => callers(image, now), "prose"],
    ["Cached", ({ cached_chunks, data_chunks }) => bar(cached_chunks, data_chunks)],
  ]));
}

// The boots that an edge serves: those in progress, the boot sets learned from them, and Nova's image cache.

import { get } from "../api.js";
import { CHUNK_BYTES, count, duration, latency, size } from "../format.js";
import { imageTitle, outageNotice } from "../offline.js";
import { ago, badge, bar, clipped, code, empty, heading, notice, panel, prose, stateBadge, table } from "../widgets.js";

/** @import { Boots, Child, EdgeSummary, Page } from "../types.js" */

/** @type {(nova: Boots["nova"], total: number, now: number) => Child} */
function novaPanels(nova, total, now) {
  if (!nova) return panel("Nova's image cache", "", empty(["It is not managed: ", code("[edge.nova]"), " is off."]));
  const names = new Map(nova.images.map(({ id, name }) => [id, name]));
  return [
    nova.problems.map((problem) => notice("warn", "Nova", problem)),
    panel("Nova's image cache", `${size(nova.disk_bytes)} on disk`, table(nova.images, "No rule selects an image.", [
      ["Name", ({ name }) => clipped(name)],
      ["ID", ({ id }) => code(id)],
      ["State", ({ state, reason }) => [stateBadge(state), " ", prose(reason)], "prose"],
      ["On disk", ({ disk_bytes }) => size(disk_bytes), "number"],
    ]), total > nova.images.length && empty(`${count(total - nova.images.length)} more images are not shown.`)),
    panel("Boots from lazy images", "newest first", table(nova.boots, "No guest has booted from a lazy image.", [
      ["Image", ({ image }) => clipped(names.get(image) || image)],
      ["Time waited", ({ waited_seconds }) => latency(waited_seconds), "number"],
      ["Data waited for", ({ waited_bytes }) => size(waited_bytes), "number"],
      ["Started", ({ started_at }) => ago(started_at, now), "number"],
    ])),
  ];
}

/** @type {Page<EdgeSummary>} */
export const boots = {
  title: "Boots",
  needsToken: true,
  refreshSeconds: 5,
  async render({ summary }) {
    const { names, recordings, boot_sets, nova, nova_images } = /** @type {Boots} */ (await get("boots"));
    return [
      heading("Boots"),
      outageNotice(summary),
      panel("Being recorded", "boots in progress", table(recordings, "No boot is being recorded.", [
        ["Image", ({ image }) => imageTitle(image, names[image])],
        ["Client", ({ client }) => code(client)],
        ["Read", ({ chunks }) => size(chunks * CHUNK_BYTES), "number"],
        ["Age", ({ seconds }) => duration(seconds), "number"],
      ])),
      panel("Boot sets", "the chunks that a boot reads", table(boot_sets, "The edge has not learned a boot set yet.", [
        ["Image", ({ image }) => imageTitle(image, names[image])],
        ["Cached", ({ held, chunks, pinned }) => [bar(held, chunks), " ", pinned && badge("pinned", "busy")]],
        ["Size", ({ chunks }) => size(chunks * CHUNK_BYTES), "number"],
        ["Boots learned", (set) => count(set.boots), "number"],
      ])),
      novaPanels(nova, nova_images, summary.now),
    ];
  },
};

// An image's number of copies and its last use, as both the list and the image's page show them.

import { count, utc } from "./format.js";
import { ago, badge, muted } from "./widgets.js";

/** @import { Child, Coverage, Image } from "./types.js" */

/** @type {(image: Image) => Child} */
export function copyCount({ copy_count: { recorded, readable, short, lost } }) {
  if (lost) return badge("lost", "bad");
  if (readable === recorded && !short) return count(readable);
  return badge(`${readable} of ${recorded} readable${short ? ", too few" : ""}`, readable > 0 ? "warn" : "bad");
}

/** @type {(image: Image, coverage: Coverage, now: number) => Child} */
export function lastUse({ last_used: used, has_clones: hasClones }, { missing_nodes: missing }, now) {
  if (hasClones) return "has clones";
  if (missing.length > 0 || hasClones === null) return used ? [ago(used, now), muted(" or later")] : muted("unknown");
  return used ? ago(used, now) : muted("none seen");
}

/** @type {(coverage: Coverage) => string} Says which uses the times of last use leave out. */
export function coverageNote({ tracked_since: since, missing_nodes: missing }) {
  return [
    missing.length > 0 && `Use on ${missing.join(", ")} is unknown.`,
    since && `Use has been tracked since ${utc(since)}.`,
    "Nova's own image cache can use an image unseen.",
  ].filter(Boolean).join(" ");
}

// An image's number of copies and its last use, as several pages show them.

import { count, utc } from "./format.js";
import { ago, badge, muted } from "./widgets.js";

/** @import { Child, Coverage, Image } from "./types.js" */

/**
 * A copy that the auditor could not read does not count as damaged, because the fault may be in the network.
 * @param {Image["copies"][0]} copy
 */
export const isDamaged = ({ defect, finding }) =>
  defect !== null || (finding !== null && finding.code !== "unreadable");

/** @type {(image: Image) => Child} */
export function copyCount({ copies, copy_count: { recorded, readable, short, lost } }) {
  if (lost) return badge("lost", "bad");
  const faulty = copies.filter(({ defect, finding }) => defect ?? finding);
  if (faulty.length > 0) {
    const fault = faulty.every(isDamaged) ? "damaged" : "unreadable";
    return badge(`${faulty.length} of ${recorded} ${fault}`, faulty.length < recorded ? "warn" : "bad");
  }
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

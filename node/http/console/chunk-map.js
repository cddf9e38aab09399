// Draws where each chunk of an image is, as one strip per node.

import { html, svg } from "./dom.js";
import { CHUNK_BYTES, count, size } from "./format.js";
import { legendEntry } from "./plot.js";
import { clipped, muted } from "./widgets.js";

/** @import { ChunkRun, ImageDetail, NodeMap } from "./types.js" */

/** @type {[state: string, label: string][]} */
const STATES = [
  ["memory", "Memory cache"],
  ["disk", "Disk cache"],
  ["store", "Local store"],
  ["zero", "Zeros"],
  ["absent", "Not on the node"],
];

/** @type {(runs: ChunkRun[], state: string) => ChunkRun[]} */
const runsIn = (runs, state) => runs.filter((run) => (run.state === "evicted" ? "absent" : run.state) === state);

/** @type {(runs: ChunkRun[]) => number} */
const chunkCount = (runs) => runs.reduce((sum, run) => sum + run.count, 0);

/** @type {(node: NodeMap, state: string) => string} Formats the number of chunks that a node has in a state. */
export const chunksIn = ({ map }, state) => count(map?.runs && chunkCount(runsIn(map.runs, state)));

/**
 * @param {NodeMap} node
 * @param {number} chunks
 */
function strip(node, chunks) {
  const runs = node.map?.runs;
  if (!runs) return muted(node.error ? `Unknown: ${node.error}.` : "This node has not read the image.");
  const paths = STATES.map(([state]) => {
    const boxes = runsIn(runs, state).map((run) => `M${run.first},0h${run.count}v1H${run.first}Z`);
    return svg("path", { class: state, d: boxes.join("") });
  });
  const label = STATES.map(([state, name]) => `${name}: ${chunksIn(node, state)} chunks`).join("; ");
  const mapped = chunkCount(runs);
  return html("div", {},
    svg("svg", { viewBox: `0 0 ${chunks} 1`, preserveAspectRatio: "none", role: "img", "aria-label": label }, paths),
    mapped < chunks && muted(`The map is too fragmented to show beyond ${size(mapped * CHUNK_BYTES)}.`));
}

/** @param {ImageDetail} image */
export function drawChunkMap({ nodes, chunks, size: bytes }) {
  const scale = [0, 0.5, 1].map((fraction) => html("span", {}, size((bytes ?? 0) * fraction)));
  return html("figure", { class: "padded" },
    html("figcaption", { class: "legend" }, STATES.map(([state, label]) => legendEntry(state, label))),
    html("div", { class: "chunk-map" },
      nodes.map((node) => [clipped(node.node), strip(node, chunks)]),
      html("span"), html("div", { class: "scale" }, scale)));
}

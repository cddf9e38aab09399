// The stores of a node, their health, and the calls that the node has made to them.

import { MISSING, count, latency, size } from "../format.js";
import { OUTLOOK_TONES, badge, clipped, columns, heading, muted, panel, table } from "../widgets.js";

/** @import { Child, NodeSummary, Page, Store } from "../types.js" */

/** @type {(store: Store) => Child} */
function storeState({ error, writable, uploads, faulty_peers: peers }) {
  const state = uploads?.state ?? "work";
  const working = badge(state === "work" ? "available" : `uploads ${state.replace("_", " ")}`, OUTLOOK_TONES[state]);
  return [
    error ? badge("unavailable", "bad") : working,
    !writable && badge("read-only", "plain"),
    peers.map((peer) => badge(`fault on ${peer}`, "warn")),
  ];
}

/** @param {Store} store */
function callTable({ name, operations }) {
  const used = operations.filter(({ calls }) => calls > 0);
  return panel(name, "calls since this node started", table(used, "This node has not used the store yet.", [
    ["Operation", (operation) => operation.name],
    ["Calls", ({ calls }) => count(calls), "number"],
    ["Failures", ({ failures }) => (failures > 0 ? badge(count(failures), "bad") : "0"), "number"],
    ["Data", ({ bytes }) => (bytes > 0 ? size(bytes) : MISSING), "number"],
    ["Mean time", ({ seconds, calls }) => latency(seconds / calls), "number"],
  ]));
}

/** @type {Page<NodeSummary>} */
export const stores = {
  title: "Stores",
  render: ({ summary }) => [
    heading("Stores"),
    panel("Configured stores", `as seen from ${summary.status.name}`, table(summary.stores, "There are no stores.", [
      ["Name", (store) => [clipped(store.name), store.default && muted(" (default)")]],
      ["State", storeState],
      ["Type", ({ type }) => type],
      ["Details", (store) => store.error ?? store.uploads?.cause ?? (store.description || muted(MISSING)), "prose"],
      ["Concurrent reads", ({ reads, max_reads }) => `${reads} of ${max_reads}`, "number"],
    ])),
    columns(summary.stores.map(callTable)),
  ],
};

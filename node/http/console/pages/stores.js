// The stores of a node, their health, and the calls that the node has made to them.

import { MISSING, count, latency, size } from "../format.js";
import { badge, clipped, columns, heading, muted, panel, table } from "../widgets.js";

/** @import { Member, NodeSummary, Page, Store } from "../types.js" */

/** @type {(store: Store, members: Member[]) => import("../types.js").Child} */
function storeState({ name, error, writable }, members) {
  const full = members.filter(({ full_stores }) => full_stores.includes(name));
  return [
    error ? badge("unavailable", "bad") : badge("available", "good"),
    !writable && badge("read-only", "plain"),
    full.map((member) => badge(`full on ${member.name}`, "warn")),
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
      ["State", (store) => storeState(store, summary.members)],
      ["Type", ({ type }) => type],
      ["Details", ({ error, description }) => error ?? (description || muted(MISSING)), "prose"],
      ["Concurrent reads", ({ reads, max_reads }) => `${reads} of ${max_reads}`, "number"],
    ])),
    columns(summary.stores.map(callTable)),
  ],
};

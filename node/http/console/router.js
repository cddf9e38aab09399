// Chooses the page for the address after `#`, and renders it together with the menu.

import { ConnectionError, TokenError } from "./api.js";
import { html } from "./dom.js";
import { boots } from "./pages/boots.js";
import { cache } from "./pages/cache.js";
import { doctor } from "./pages/doctor.js";
import { edges } from "./pages/edges.js";
import { image } from "./pages/image.js";
import { images } from "./pages/images.js";
import { link } from "./pages/link.js";
import { overview } from "./pages/overview.js";
import { stores } from "./pages/stores.js";
import { tasks } from "./pages/tasks.js";
import { usage } from "./pages/usage.js";
import { workers } from "./pages/workers.js";
import { unlockForm } from "./unlock.js";
import { address, empty, heading, notice } from "./widgets.js";

/** @import { Child, Page, Summary } from "./types.js" */

/** @type {Page<Summary>} */
const unlock = {
  title: "Access",
  parent: "",
  needsToken: true,
  render: () => [heading("Access"), notice("good", "Unlocked.", "All pages now show tenants' data in this tab.")],
};

/** @type {Page<Summary>} */
const notFound = { title: "Not found", render: () => [heading("Not found"), empty("This server has no such page.")] };

const NODE_PAGES = { overview, usage, stores, cache, images, image, edges, workers, tasks, doctor, unlock };
const EDGE_PAGES = { overview: link, cache, boots, doctor, unlock };

/** Returns the path and the parameters of the current address. */
export function currentRoute() {
  const [, path, query] = /^#\/([^?]*)\??(.*)$/.exec(location.hash) ?? [];
  return { path: path || "overview", parameters: new URLSearchParams(query) };
}

/**
 * Loads the current page. An error that concerns only this page becomes its content.
 * @param {Summary} summary
 * @returns {Promise<{ page: Page<Summary>, menu: Child, content: Child }>}
 */
export async function loadPage(summary) {
  const { path, parameters } = currentRoute();
  /** @type {Map<string, Page<Summary>>} */
  const pages = new Map(Object.entries(summary.kind === "node" ? NODE_PAGES : EDGE_PAGES));
  const page = pages.get(path) ?? notFound;
  const menu = [...pages].filter(([, { parent }]) => parent === undefined).map(([name, { title }]) =>
    html("a", { href: address(name), "aria-current": name === (page.parent ?? path) && "page" }, title));
  if (page.needsToken && !summary.authorized) {
    const form = unlockForm("Names, IDs and owners of images are tenants' data.");
    return { page, menu, content: [heading(page.title), form] };
  }
  const isStale = summary.kind === "node" && summary.status.not_ready.length > 0 && path !== "overview";
  const warning = html("div", { hidden: !isStale },
    isStale && notice("warn", "This page may be out of date:", `${summary.status.not_ready.join("; ")}.`));
  try {
    return { page, menu, content: [warning, await page.render({ summary, parameters })] };
  } catch (error) {
    if (!(error instanceof Error) || error instanceof ConnectionError || error instanceof TokenError) throw error;
    const problem = notice("bad", "Cannot load this page:", error.message);
    return { page, menu, content: [warning, heading(page.title), page.form?.(parameters), problem] };
  }
}

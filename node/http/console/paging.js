// Lists with several pages. The server only goes forward from a marker, so the address also remembers the way back.
// Its parameter `from` is the number of rows before this page, and `back` has `FROM.MARKER` for each earlier page.

import { html } from "./dom.js";
import { count } from "./format.js";
import { address, muted } from "./widgets.js";

/** How many earlier pages an address remembers. The first page can always be reached. */
const MAX_EARLIER_PAGES = 50;

/** @type {(parameters: URLSearchParams) => URLSearchParams} Returns the parameters that are meant for the server. */
export const searchQuery = (parameters) =>
  new URLSearchParams([...parameters].filter(([name]) => name !== "from" && name !== "back"));

/** @type {(from: number, rows: number, total: number | null) => string} */
function position(from, rows, total) {
  if (rows === 0 || Number.isNaN(from)) return total ? `${count(total)} in all` : "";
  return `${count(from + 1)} to ${count(from + rows)}${total === null ? "" : ` of ${count(total)}`}`;
}

/**
 * Links to the next, the previous and the first page of a search, and says which rows this page has.
 * @param {string} page
 * @param {URLSearchParams} parameters
 * @param {{ rows: number, next: string | null, total: number | null, isFirst?: boolean }} result
 */
export function pageLinks(page, parameters, { rows, next, total, isFirst }) {
  const { marker = "", ...search } = Object.fromEntries(searchQuery(parameters));
  const isLater = marker !== "" && !isFirst;
  const from = isLater ? Number.parseInt(parameters.get("from") ?? "") : 0;
  const earlier = isLater ? parameters.get("back")?.split("_").filter(Boolean) ?? [] : [];

  /** @type {(text: string, place: string, back: string[]) => Element} */
  const link = (text, place, back) => {
    const [start = "", at] = place.split(".");
    const target = at ? { ...search, marker: at, from: start, back: back.join("_") } : search;
    return html("a", { class: "button", href: address(page, target) }, text);
  };
  const here = `${from}.${isLater ? marker : ""}`;
  const previous = earlier.at(-1);
  const known = total ?? (next || Number.isNaN(from) ? null : from + rows);
  return html("nav", { class: "row", "aria-label": "Result pages", hidden: !isLater && !next && rows === 0 },
    next && link("Next page", `${from + rows}.${next}`, [...earlier, here].slice(-MAX_EARLIER_PAGES)),
    previous && link("Previous page", previous, earlier.slice(0, -1)),
    isLater && link("First page", "", []),
    muted(position(from, rows, known)));
}

// The building blocks that the pages share.

import { escapeInvisible, html } from "./dom.js";
import { MISSING, count, duration, percent, plural, utc } from "./format.js";

/** @import { Child, Column, EdgeSummary, Outlook, Summary, Tone } from "./types.js" */

const MAX_ROWS = 200;

/** @type {Record<string, Tone | undefined>} */
const TONES = Object.fromEntries([
  ...["active", "success", "seeded", "complete"].map((state) => [state, "good"]),
  ...["saving", "uploading", "importing", "processing", "working"].map((state) => [state, "busy"]),
  ...["lazy", "filling", "seeding"].map((state) => [state, "busy"]),
  ...["deactivated", "partial_failure", "paused", "withdrawn"].map((state) => [state, "warn"]),
  ...["killed", "failure", "failing", "failed"].map((state) => [state, "bad"]),
]);

/** @type {Record<Outlook["state"], Tone>} */
export const OUTLOOK_TONES = { work: "good", may_fail: "warn", fail: "bad" };

/** @type {(page: string, parameters?: Record<string, string>) => string} */
export const address = (page, parameters) => `#/${page}${parameters ? `?${new URLSearchParams(parameters)}` : ""}`;

/** @type {(title: Child, ...extras: Child[]) => Element} */
export const heading = (title, ...extras) => html("div", { class: "heading" }, html("h1", {}, title), extras);

/** @type {(title: string, note: Child, ...content: Child[]) => Element} */
export const panel = (title, note, ...content) =>
  html("section", { class: "panel" }, html("div", { class: "title" }, html("h2", {}, title), muted(note)), content);

/** @type {(...panels: Child[]) => Element} */
export const columns = (...panels) => html("div", { class: "columns" }, panels);

/** @type {(content: Child) => Element} */
export const muted = (content) => html("span", { class: "muted" }, content);

/** @type {(text: string) => Element} */
export const code = (text) => html("code", {}, text);

/**
 * Shows a message of the server, which puts commands in backticks. Anything but a string stays as it is.
 * @type {(content: Child) => Child}
 */
export const prose = (content) => (typeof content === "string"
  ? content.split(/`([^`]+)`/).map((part, index) => (index % 2 === 1 ? code(part) : part))
  : content);

/** @type {(content: Child) => Element} */
export const empty = (content) => html("p", { class: "empty" }, content);

/** @type {(text: string, tone: Tone) => Element} */
export const badge = (text, tone) => html("span", { class: `badge ${tone}` }, text);

/** @type {(state: string) => Element} Shows the state of an image, a task, a worker or an entry of Nova's cache. */
export const stateBadge = (state) => badge(state.replaceAll("_", " "), TONES[state] ?? "plain");

/** @type {(tone: Tone, title: string, content: Child) => Element} */
export const notice = (tone, title, content) =>
  html("p", { class: `notice ${tone}` }, html("strong", {}, title), " ", prose(content));

/** @type {(subject: string, outlook: Outlook) => Element} Says whether some requests work, and why not. */
export const outlookNotice = (subject, { state, cause }) =>
  notice(OUTLOOK_TONES[state], `${subject} ${state.replace("_", " ")}${cause ? ":" : "."}`, cause);

/** @type {(text: string | null) => Element} Shows a user's text on one line, isolated from the text around it. */
export const clipped = (text) =>
  text ? html("bdi", { class: "clipped", title: escapeInvisible(text) }, text) : muted(MISSING);

/** @type {(id: string, name: string | null | undefined) => Element} */
export const imageLink = (id, name) =>
  html("a", { href: address("image", { id }) }, name?.trim() ? clipped(name) : code(id));

/** @type {(id: string | null, name?: string | null) => Element} Shows a project by name, with its ID as a tooltip. */
export const projectName = (id, name) =>
  name ? html("bdi", { class: "clipped", title: escapeInvisible(`${name} (${id})`) }, name) : clipped(id);

/** @type {(id: string, name?: string | null) => Element} */
export const projectLink = (id, name) =>
  html("a", { href: address("images", { by: "owner", q: id }) }, projectName(id, name));

/** @type {(status: Summary["status"], text: string) => string} Only a ready node can say that something is absent. */
export const unlessStale = ({ not_ready }, text) => (not_ready.length > 0 ? "Unknown: this node is not ready." : text);

/** @type {(time: number | null, now: number) => Element} */
export const ago = (time, now) =>
  time ? html("time", { title: utc(time) }, `${duration(now - time)} ago`) : muted(MISSING);

/** @type {(part: number, whole: number, detail?: Child) => Element} */
export function bar(part, whole, detail) {
  const value = whole > 0 ? Math.min(part / whole, 1) : 1;
  const text = percent(value);
  return html("span", { class: "bar" }, html("progress", { value, "aria-label": text }), text, detail && muted(detail));
}

/** @param {[label: string, value: string, detail: Child][]} entries */
export function tiles(entries) {
  return html("dl", { class: "tiles" }, entries.map(([label, value, detail]) =>
    html("div", { class: "tile" },
      html("dt", {}, label), html("dd", { class: "value" }, value), html("dd", { class: "detail" }, detail))));
}

/** @param {[label: string, value: Child][]} entries */
export function facts(entries) {
  const rows = entries.map(([label, value]) => [html("dt", {}, label), html("dd", {}, value || muted(MISSING))]);
  return html("dl", { class: "facts" }, rows);
}

/**
 * @template T
 * @param {T[]} rows
 * @param {string} whenEmpty
 * @param {Column<T>[]} fields
 */
export function table(rows, whenEmpty, fields, maxRows = MAX_ROWS) {
  if (rows.length === 0) return empty(whenEmpty);
  const head = fields.map(([title, , style]) => html("th", { scope: "col", class: style }, title));
  const body = rows.slice(0, maxRows).map((row) =>
    html("tr", {}, fields.map(([, cell, style]) =>
      html("td", { class: style }, style === "prose" ? prose(cell(row)) : cell(row)))));
  return html("div", { class: "scroll" },
    html("table", {}, html("thead", {}, html("tr", {}, head)), html("tbody", {}, body)),
    rows.length > maxRows && empty(`${count(rows.length - maxRows)} more rows are not shown.`));
}

/**
 * A choice in a search form. The first option is the default.
 * @type {(parameters: URLSearchParams, name: string, label: string, options: Record<string, string>) => Element}
 */
export const choice = (parameters, name, label, options) =>
  html("select", { id: name, name, "aria-label": label }, Object.entries(options).map(([value, text]) =>
    html("option", { value, selected: value === parameters.get(name) }, text)));

/** @param {Summary["status"]} status */
export function readiness({ not_ready }) {
  return not_ready.length > 0 ? badge("not ready", "bad") : badge("ready", "good");
}

/** @param {EdgeSummary["status"]} status */
export function warningCount({ warnings }) {
  return warnings.length > 0 && badge(plural(warnings.length, "warning"), "warn");
}

/**
 * Lists the reasons why an edge is not ready. The element exists even if there are none, so that a new reason
 * does not replace the elements after it, one of which may have the focus.
 * @param {Summary["status"]} status
 */
export function notReadyReasons({ not_ready }) {
  return html("div", { class: "notices", hidden: not_ready.length === 0 },
    not_ready.map((reason) => notice("bad", "Not ready:", reason)));
}

/** @param {EdgeSummary["status"]} status */
export function warningPanel({ warnings }) {
  return warnings.length > 0 && panel("Warnings", "", facts(warnings.map(({ key, message }) => [key, prose(message)])));
}

// Starts the console, keeps the current page up to date, and handles forms and keys.

import { ConnectionError, TokenError, get, token } from "./api.js";
import { byId, html, update } from "./dom.js";
import { build, clock } from "./format.js";
import { currentRoute, loadPage } from "./router.js";
import { setUpTheme } from "./theme.js";
import { enterToken, rejectToken, unlockForm } from "./unlock.js";
import { address, heading, muted, notice } from "./widgets.js";

/** @import { Summary } from "./types.js" */
/** @typedef {{ top: number, link: string | null | undefined }} Place The scroll position and the focused link. */

const REFRESH_SECONDS = 2;

const main = byId("main");
/** Counts the updates, so that a slow response cannot overwrite a later one. */
let generation = 0;
let timer = 0;
let isPaused = false;
let lastUpdate = 0;
let shownPath = "";
/** The address whose content is on the screen. */
let shownAddress = "";
/** @type {Summary["kind"] | undefined} */
let kind;

/**
 * Loads and shows the current page, and schedules the next update.
 * @returns {Promise<boolean>} False if a later update has replaced this one.
 */
async function refresh() {
  const own = ++generation;
  clearTimeout(timer);
  let seconds = REFRESH_SECONDS;
  try {
    const summary = /** @type {Summary} */ (await get("summary"));
    const { page, menu, content } = await loadPage(summary);
    if (own !== generation) return false;
    if (!summary.authorized && token.get()) {
      rejectToken();
      return refresh();
    }
    const { name } = summary.status;
    [kind, seconds, lastUpdate] = [summary.kind, page.refreshSeconds ?? seconds, Date.now() / 1000];
    document.title = `${page.title} · ${name} · Glimpse`;
    update(byId("identity"), [html("strong", {}, name), muted(`${kind} · version ${build(summary.status)}`)]);
    update(byId("navigation"), menu);
    update(byId("access"), summary.authorized
      ? html("button", { id: "lock", type: "button" }, "Forget admin token")
      : html("a", { class: "button", href: address("unlock") }, "Enter admin token"));
    // Another page must not inherit what was typed into this one.
    if (shownPath !== currentRoute().path) main.replaceChildren();
    [shownPath, shownAddress] = [currentRoute().path, location.href];
    update(main, content);
    showConnection(false);
    showPause();
  } catch (error) {
    if (own !== generation) return false;
    showFailure(error);
  }
  main.removeAttribute("aria-busy");
  timer = setTimeout(() => isPaused || document.hidden || refresh(), seconds * 1000);
  return true;
}

/** @param {unknown} error */
function showFailure(error) {
  if (error instanceof TokenError) {
    rejectToken();
    update(main, [heading("Access"), unlockForm(`The server says: ${error.message}.`)]);
  }
  showConnection(error instanceof TokenError ? false : error);
}

/** @param {unknown} error The reason why the page is out of date, or false. */
function showConnection(error) {
  const age = lastUpdate ? ` The page shows data from ${clock(lastUpdate)}.` : "";
  const title = error instanceof ConnectionError ? "Connection lost." : `${error}.`;
  update(byId("connection"), error !== false && notice("bad", title, `The console keeps trying.${age}`));
  main.classList.toggle("stale", error !== false);
}

function showPause() {
  const age = lastUpdate ? `The page shows data from ${clock(lastUpdate)}.` : "";
  update(byId("paused"), isPaused && notice("warn", "Updates are paused.", age));
  byId("pause").textContent = isPaused ? "Resume updates" : "Pause updates";
}

/** Keeps the place in the current entry of the browser's history, where it survives a reload. */
function savePlace() {
  if (location.href !== shownAddress) return;
  history.replaceState({ top: scrollY, link: document.activeElement?.getAttribute("href") }, "");
}

/** @param {() => Promise<unknown>} show Shows the current address, to which the user may be returning. */
async function showAndRestorePlace(show) {
  const [place, target] = [/** @type {Place | null} */ (history.state), location.href];
  await show();
  if (!place || location.href !== target) return;
  const links = [...main.querySelectorAll("a")];
  links.find((link) => link.getAttribute("href") === place.link)?.focus({ preventScroll: true });
  scrollTo(0, place.top);
}

/** Updates the page after a user's action. If that removes the focused element, the focus goes to the content. */
async function navigate() {
  const isNewPage = shownPath !== currentRoute().path;
  main.setAttribute("aria-busy", "true");
  if (!(await refresh())) return;
  if (isNewPage) scrollTo(0, 0);
  if (isNewPage || document.activeElement === document.body) main.focus({ preventScroll: true });
}

async function focusSearch() {
  if (!document.getElementById("search")) {
    savePlace();
    history.pushState(null, "", address("images"));
    await navigate();
  }
  const input = document.getElementById("search") ?? document.getElementById("token");
  if (input instanceof HTMLInputElement) {
    input.focus();
    input.select();
  }
}

addEventListener("click", savePlace);
addEventListener("scrollend", savePlace);

addEventListener("hashchange", async () => {
  await showAndRestorePlace(navigate);
  // After Back or Forward, the search form must show the search that the address names.
  document.forms.namedItem("find")?.reset();
});

addEventListener("submit", (event) => {
  event.preventDefault();
  const form = /** @type {HTMLFormElement} */ (event.target);
  if (form.id === "unlock") {
    enterToken(/** @type {HTMLInputElement} */ (byId("token")).value);
    form.reset();
    navigate();
  } else {
    const fields = [...new FormData(form)].map(([name, value]) => [name, String(value).trim()]);
    location.hash = address(currentRoute().path, Object.fromEntries(fields));
  }
});

addEventListener("keydown", (event) => {
  const isTyping = event.target instanceof HTMLInputElement;
  if (event.key !== "/" || isTyping || event.ctrlKey || event.metaKey || event.altKey || kind !== "node") return;
  event.preventDefault();
  focusSearch();
});

byId("skip").addEventListener("click", (event) => {
  event.preventDefault();
  main.focus();
});

byId("access").addEventListener("click", (event) => {
  if (!(event.target instanceof HTMLButtonElement)) return;
  token.forget();
  // Remove tenants' data at once, even if the server does not respond.
  main.replaceChildren();
  navigate();
});

byId("pause").addEventListener("click", () => {
  isPaused = !isPaused;
  showPause();
  if (!isPaused) refresh();
});

document.addEventListener("visibilitychange", () => isPaused || document.hidden || refresh());

// The browser would restore the position before the page has its content.
history.scrollRestoration = "manual";
setUpTheme(byId("theme"));
showAndRestorePlace(refresh);

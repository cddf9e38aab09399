// The form that asks for the admin token.

import { token } from "./api.js";
import { html } from "./dom.js";
import { code, notice, panel } from "./widgets.js";

let problem = "";

/**
 * Keeps the entered token if it has the right form.
 * @param {string} text
 */
export function enterToken(text) {
  const isValid = /^[0-9a-f]{64}$/i.test(text.trim());
  problem = isValid ? "" : "A token has 64 hexadecimal digits.";
  if (isValid) token.set(text.trim());
}

/** Forgets a token that the server has not accepted. */
export function rejectToken() {
  if (token.get()) problem = "Each node and edge has its own token, and this server has another one.";
  token.forget();
}

/** @param {string} reason */
export function unlockForm(reason) {
  // The input has no name, so the browser cannot put the token into a URL.
  const input = { id: "token", type: "password", autocomplete: "off", required: true, "aria-describedby": "help" };
  return html("div", { class: "unlock" }, panel("Admin token required", "",
    html("form", { id: "unlock", class: "padded" },
      html("p", { id: "help", class: "muted" }, reason, " The token is in the file ", code("ADMIN_TOKEN"),
        " in this server's data directory. It is kept for this browser tab only."),
      html("div", { class: "row" },
        html("label", { for: "token" }, "Token"), html("input", input), html("button", { class: "primary" }, "Unlock")),
      html("div", { role: "alert" }, problem && notice("bad", "Wrong token.", problem)))));
}

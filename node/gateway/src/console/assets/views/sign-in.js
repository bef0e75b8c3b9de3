// The page that asks for a token.

import { h, update } from "../dom.js";
import { field } from "../widgets.js";

/** @param {(token: string) => unknown} submitted @param {string} error */
export function signInPage(submitted, error) {
    const shown = document.querySelector(".sign-in .error");
    if (shown) return update(shown, error);
    const token = h("input", { type: "password", required: true, autocomplete: "off", placeholder: "skt_…" });
    const form = h(
        "form",
        { class: "card" },
        h("h1", { class: "brand" }, h("img", { src: "console/icon.svg", alt: "" }), "Sandkeeper"),
        field("Token", token),
        h("p", { class: "error", role: "alert" }, error),
        h("button", { class: "primary" }, "Sign in"),
        h("p", { class: "muted" }, "Only this tab keeps the token. To create one, run:"),
        h("code", {}, "sandkeeper token create NAME --role operator"),
    );
    form.addEventListener("submit", (event) => {
        event.preventDefault();
        submitted(token.value.trim());
    });
    document.title = "Sign in · Sandkeeper";
    document.body.replaceChildren(h("main", { class: "sign-in" }, form));
    token.focus();
}

// The page that offers the identity providers, and asks for a token.

import { h, update } from "../dom.js";
import { message } from "../format.js";
import { beginSignIn, listProviders } from "../providers.js";
import { field } from "../widgets.js";

/** @param {(token: string) => unknown} submitted @param {string} error */
export function signInPage(submitted, error) {
    const shown = document.querySelector(".sign-in .error");
    if (shown) return update(shown, error);
    const token = h("input", { type: "password", required: true, autocomplete: "off", placeholder: "skt_…" });
    const providers = h("div", { class: "providers" });
    const problem = h("p", { class: "error", role: "alert" }, error);
    const form = h(
        "form",
        { class: "card" },
        h("h1", { class: "brand" }, h("img", { src: "console/icon.svg", alt: "" }), "Sandkeeper"),
        providers,
        field("Token", token),
        problem,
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

    /** @param {string} name */
    const button = (name) => {
        const element = h("button", { class: "primary", type: "button" }, `Sign in with ${name}`);
        element.addEventListener("click", () => {
            beginSignIn(name).catch((why) => update(problem, `${message(why)}.`));
        });
        return element;
    };
    // A token still works while the providers cannot be listed.
    listProviders().then(
        (names) => providers.replaceChildren(...names.map(button)),
        () => undefined,
    );
}

// Opens a port of a sandbox in a new tab. A form carries the preview's token, so that it appears in no URL.

/** @import { Api } from "../../api.js" */
/** @import { Sandbox } from "../../types.js" */
import { sandboxPath } from "../../api.js";
import { h, update } from "../../dom.js";
import { message } from "../../format.js";
import { card, onChoice } from "../../widgets.js";
import { whyClosed } from "./phase.js";

/** @param {Api} api @param {string} id */
export function previewsCard(api, id) {
    const port = h("input", {
        type: "number",
        min: 1,
        max: 65535,
        required: true,
        "aria-label": "Port",
        placeholder: "A port, such as 8000",
    });
    const form = h("form", { class: "prompt" }, port, h("button", {}, "Open"));
    const links = h("span", { class: "actions" });
    const error = h("p", { class: "error", role: "alert" });
    const element = card("Previews", [form, error], links);

    /** @param {string} port */
    const open = async (port) => {
        try {
            /** @type {{ url: string | null, token: string }} */
            const { url, token } = await api.call(sandboxPath(id, "preview"), {
                method: "POST",
                body: { port: Number(port) },
            });
            if (!url) throw new Error("previews need a gateway with --domain.");
            const action = new URL("/.sandkeeper/sign-in", url).href;
            const field = h("input", { type: "hidden", name: "token", value: token });
            const signIn = h("form", { method: "post", action, target: "_blank", rel: "noopener" }, field);
            element.appendChild(signIn).submit();
            signIn.remove();
            update(error);
        } catch (why) {
            update(error, message(why));
        }
    };
    form.addEventListener("submit", (event) => {
        event.preventDefault();
        void open(port.value);
    });
    onChoice(links, open);

    /** @param {Sandbox} sandbox */
    const show = (sandbox) => {
        element.hidden = whyClosed(sandbox) !== "";
        update(
            links,
            ...sandbox.exposed_ports.map((value) => h("button", { class: "link", value }, `Port ${value}`)),
        );
    };
    return { element, show };
}

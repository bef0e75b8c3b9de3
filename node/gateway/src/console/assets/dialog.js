// Modal dialogs. Each goes away with its parent.

/** @import { Child } from "./dom.js" */
import { h, update } from "./dom.js";
import { message } from "./format.js";
import { button } from "./widgets.js";

/** @param {HTMLElement} parent @param {HTMLDialogElement} dialog @returns {Promise<string>} Its return value. */
function open(parent, dialog) {
    parent.append(dialog);
    dialog.showModal();
    return new Promise((resolve) => {
        dialog.addEventListener("close", () => {
            dialog.remove();
            resolve(dialog.returnValue);
        });
    });
}

/** @param {HTMLElement} parent @param {string} verb @param {string} name @param {string} warning */
export async function confirm(parent, verb, name, warning) {
    const dialog = h(
        "dialog",
        { role: "alertdialog", "aria-labelledby": "question", "aria-describedby": "warning" },
        h("h2", { id: "question" }, `${verb} ${name}?`),
        h("p", { id: "warning" }, warning),
        h(
            "footer",
            {},
            button("Cancel", () => dialog.close()),
            button(verb, () => dialog.close("confirmed"), "primary danger"),
        ),
    );
    return (await open(parent, dialog)) === "confirmed";
}

/**
 * Shows a form until `submit` succeeds. After an error, it keeps what was typed.
 * @param {HTMLElement} parent
 * @param {{ title: string, verb: string, fields: Child[] }} content
 * @param {(values: Record<string, string>) => Promise<void>} submit Gets the values that are not empty.
 */
export function formDialog(parent, { title, verb, fields }, submit) {
    const error = h("p", { class: "error", role: "alert" });
    const cancel = button("Cancel", () => dialog.close());
    const send = h("button", { class: "primary" }, verb);
    const form = h("form", {}, h("h2", {}, title), fields, error, h("footer", {}, cancel, send));
    const dialog = h("dialog", { "aria-label": title }, form);
    // A request that was sent cannot be taken back.
    dialog.addEventListener("cancel", (event) => cancel.disabled && event.preventDefault());
    form.addEventListener("submit", async (event) => {
        event.preventDefault();
        const values = [...new FormData(form)].map(([name, value]) => [name, String(value).trim()]);
        send.disabled = cancel.disabled = true;
        update(send, "Working…");
        update(error);
        try {
            await submit(Object.fromEntries(values.filter(([, value]) => value)));
            dialog.close();
        } catch (why) {
            update(error, message(why));
        }
        send.disabled = cancel.disabled = false;
        update(send, verb);
    });
    void open(parent, dialog);
}

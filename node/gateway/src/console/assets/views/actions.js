// The buttons that change a sandbox.

/** @import { Api } from "../api.js" */
/** @import { Sandbox } from "../types.js" */
import { sandboxPath } from "../api.js";
import { h, update } from "../dom.js";
import { message } from "../format.js";
import { button } from "../widgets.js";

/** @type {{ title: string, method: string, operation: string, phases: string[], warning?: string }[]} */
const ACTIONS = [
    { title: "Start", method: "POST", operation: "start", phases: ["stopped", "failed", "exited"] },
    { title: "Resume", method: "POST", operation: "resume", phases: ["suspended"] },
    {
        title: "Stop",
        method: "POST",
        operation: "stop",
        phases: ["pending", "allocated", "running", "suspended", "lost"],
        warning:
            "Its processes end, and files outside its home, disk and volumes are lost. You can start it again.",
    },
    {
        title: "Terminate",
        method: "DELETE",
        operation: "",
        phases: [
            "pending",
            "allocated",
            "running",
            "suspended",
            "stopping",
            "stopped",
            "failed",
            "exited",
            "lost",
        ],
        warning:
            "The sandbox is deleted with its files, its home and its disk. Named volumes are kept. This cannot be undone.",
    },
];

/** @param {Api} api @param {() => void} changed */
export function actions(api, changed) {
    /** @type {Sandbox | undefined} */
    let current;
    let isBusy = false;
    const error = h("span", { class: "error", role: "alert" });
    const element = h("div", { class: "actions" }, error);

    /** @param {(typeof ACTIONS)[number]} action */
    const perform = async ({ title, method, operation, warning }) => {
        if (!current || isBusy) return;
        const { id, name } = current;
        if (warning && !(await confirm(element, title, name, warning))) return;
        isBusy = true;
        update(error);
        try {
            await api.call(sandboxPath(id, operation), { method });
        } catch (why) {
            update(error, `Cannot ${title.toLowerCase()} ${name}. ${message(why)}`);
        }
        isBusy = false;
        changed();
    };
    const buttons = ACTIONS.map((action) => {
        const control = button(
            action.title,
            () => perform(action),
            action.method === "DELETE" ? "danger" : undefined,
        );
        control.hidden = true;
        element.append(control);
        return { control, action };
    });

    /** @param {Sandbox} sandbox */
    const show = (sandbox) => {
        current = sandbox;
        for (const { control, action } of buttons) {
            control.hidden =
                !action.phases.includes(sandbox.phase) || (sandbox.warm && action.method !== "DELETE");
        }
    };
    return { element, show };
}

/**
 * Asks in a modal dialog, which goes away with its parent.
 * @param {HTMLElement} parent @param {string} verb @param {string} name @param {string} warning
 * @returns {Promise<boolean>}
 */
function confirm(parent, verb, name, warning) {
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
    parent.append(dialog);
    dialog.showModal();
    return new Promise((resolve) => {
        dialog.addEventListener("close", () => {
            dialog.remove();
            resolve(dialog.returnValue === "confirmed");
        });
    });
}

// The buttons that change a sandbox.

/** @import { Api } from "../../api.js" */
/** @import { Sandbox } from "../../types.js" */
import { sandboxPath } from "../../api.js";
import { confirm, formDialog } from "../../dialog.js";
import { h, update } from "../../dom.js";
import { message } from "../../format.js";
import { sandboxLink } from "../../links.js";
import { button, checkbox, field, textInput } from "../../widgets.js";

/** @type {{ title: string, method: string, operation: string, phases: string[], warning?: string }[]} */
const ACTIONS = [
    { title: "Start", method: "POST", operation: "start", phases: ["stopped", "failed", "exited"] },
    { title: "Resume", method: "POST", operation: "resume", phases: ["suspended"] },
    { title: "Suspend", method: "POST", operation: "suspend", phases: ["running"] },
    { title: "Fork", method: "POST", operation: "fork", phases: ["running", "suspended", "stopped"] },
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
        if (operation === "fork") return askToFork(api, element, current);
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

/** @param {Api} api @param {HTMLElement} parent @param {Sandbox} source */
function askToFork(api, parent, source) {
    const fields = [
        field("Name", textInput({ name: "name", value: `${source.name.slice(0, 58)}-fork`, required: true })),
        checkbox("Copy only files, even if memory can be copied", h("input", { name: "files_only" })),
    ];
    formDialog(
        parent,
        { title: `Fork ${source.name}`, verb: "Fork", fields },
        async ({ name, files_only }) => {
            const body = { name, files_only: Boolean(files_only) };
            /** @type {Sandbox} */
            const { id } = await api.call(sandboxPath(source.id, "fork"), {
                method: "POST",
                body,
                isLong: true,
            });
            if (parent.isConnected) location.hash = sandboxLink(id);
        },
    );
}

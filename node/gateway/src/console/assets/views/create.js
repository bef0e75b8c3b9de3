// The ways to a new sandbox: a dialog, and the first command for an empty console.

/** @import { Session } from "../session.js" */
/** @import { Sandbox, SandboxPage, Template } from "../types.js" */
import { formDialog } from "../dialog.js";
import { h, update } from "../dom.js";
import { message } from "../format.js";
import { sandboxLink } from "../links.js";
import { Repeater } from "../tasks.js";
import { button, card, field, textInput } from "../widgets.js";

/** @param {Session} session @param {AbortSignal} signal */
export function createButton({ api, identity, mayAct, seesFleet }, signal) {
    if (!mayAct) return false;
    const error = h("span", { class: "error", role: "alert" });
    const open = async () => {
        const query = { namespace: identity.namespace || "*", include_shared: true };
        /** @type {{ templates: Template[] }} */
        const { templates } = await api.call("templates", { query, signal });
        if (templates.length === 0)
            throw new Error("there is no template yet. Run `sandkeeper template install base`.");
        const own = identity.namespace || "default";
        const options = templates.map(({ namespace, name }, value) =>
            h("option", { value }, namespace === own ? name : `${namespace}/${name}`),
        );
        const fields = [
            field("Template", h("select", { name: "index" }, options)),
            field("Name", textInput({ name: "name", placeholder: "Generated" })),
            seesFleet && field("Namespace", textInput({ name: "namespace", placeholder: "The template's" })),
            field("Expires after", textInput({ name: "ttl", placeholder: "Optional, such as 2h" })),
        ];
        update(error);
        formDialog(element, { title: "New sandbox", verb: "Create", fields }, async (values) => {
            const { name: template, namespace: template_namespace } = templates[Number(values.index)];
            /** @type {Sandbox} */
            const { id } = await api.call("sandboxes", {
                method: "POST",
                // The sandbox's page shows how a slower start goes.
                query: {
                    namespace: values.namespace ?? (identity.namespace || template_namespace),
                    timeout: "5s",
                },
                body: { template, template_namespace, name: values.name, ttl: values.ttl },
                signal,
            });
            location.hash = sandboxLink(id);
        });
    };
    const clicked = async () => {
        control.disabled = true;
        await open().catch((why) => update(error, message(why)));
        control.disabled = false;
    };
    const control = button("New sandbox", clicked, "primary");
    const element = h("div", { class: "actions" }, error, control);
    return element;
}

/** A card that is shown while there is no sandbox. @param {Session} session @param {AbortSignal} signal */
export function firstCommandCard(session, signal) {
    const command = h("pre", { class: "output" });
    const element = card("Run your first sandbox", command);
    element.hidden = true;
    /** @param {AbortSignal} run */
    const check = async (run) => {
        if (!session.mayAct || session.status.cluster?.has_quorum === false) return;
        const query = { namespace: "*", page_size: 1 };
        /** @type {SandboxPage} */
        const page = await session.api.call("sandboxes", { query, signal: run });
        element.hidden = page.sandboxes.length > 0 || page.next_page_token !== "";
        if (element.hidden) found.abort();
    };
    const found = new AbortController();
    // The list of problems reports a failure.
    new Repeater(check, {
        pause: 2000,
        signal: AbortSignal.any([signal, found.signal]),
        failed: () => undefined,
    });
    const draw = () => update(command, firstCommand(session));
    session.status.changes.listen(draw, signal);
    draw();
    return element;
}

/** @param {Session} session */
function firstCommand({ identity, status }) {
    const namespace = identity.namespace || "default";
    const start = `sandkeeper create hello${namespace === "default" ? "" : ` -n ${namespace}`}`;
    const template = status.templates?.find((template) => template.namespace === namespace);
    if (template) return `${start} --template ${template.name}`;
    const runsProcesses = status.capacity?.agents.some(({ runtime }) => runtime === "process");
    return `${start}${runsProcesses ? "" : " --image alpine"} -- sleep 3600`;
}

// The page on which an admin creates and revokes tokens.

/** @import { Session } from "../session.js" */
/** @import { Token } from "../types.js" */
import { confirm, formDialog } from "../dialog.js";
import { h, update } from "../dom.js";
import { age, clock, message, words } from "../format.js";
import { Repeater } from "../tasks.js";
import { badge, button, card, checkbox, field, muted, onChoice, rowName, textInput } from "../widgets.js";
import { collectionView } from "./collection.js";

const ROLES = {
    user: "User: the sandboxes of one namespace",
    viewer: "Viewer: reads, but not logs or files",
    operator: "Operator: all sandboxes and agents",
    admin: "Admin: everything",
};
const GRANTS = {
    nesting: "May run Docker in a sandbox",
    devices: "May use devices, such as GPUs",
    host_ports: "May choose ports of the host",
    host_network: "May use the host's network",
    process: "May run processes without isolation",
};

/** @param {Session} session @param {AbortSignal} signal */
export function tokensPage({ api, identity }, signal) {
    const { elements, show, failed } = collectionView({
        title: "Tokens",
        command: "token create",
        key: (/** @type {Token} */ { name }) => name,
        searched: ({ name, role, namespace, state }) => [name, role, namespace, state],
        columns: [
            ["Name", ({ name }) => [rowName(name), name === identity.name && muted(" (yours)")], "wrap"],
            ["Role", ({ role }) => role],
            ["Namespace", ({ namespace }) => namespace || "–", "optional"],
            ["Grants", ({ grants }) => grants.join(", ").replaceAll("_", "-") || "–", "optional"],
            [
                "State",
                ({ state, expires_soon }) =>
                    expires_soon
                        ? badge("warning", "Expires soon")
                        : badge(state === "active" ? "good" : "neutral", words(state)),
            ],
            ["Expires", ({ expire_time }) => (expire_time ? clock(expire_time) : "Never"), "optional"],
            ["Last used", ({ last_use_time }) => (last_use_time ? `${age(last_use_time)} ago` : "–"), "optional"],
            ["Age", ({ create_time }) => age(create_time), "number optional"],
            ["", ({ name }) => h("button", { class: "link danger", value: name }, "Revoke")],
        ],
    });
    const [header, list] = elements;
    const error = h("p", { class: "error", role: "alert" });
    const secrets = h("div", { class: "page" });

    /** @param {AbortSignal} run */
    const load = async (run) => {
        /** @type {{ tokens: Token[] }} */
        const { tokens } = await api.call("tokens", { signal: run });
        show(tokens);
    };
    const loader = new Repeater(load, { pause: 10_000, signal, failed });

    /** @param {Record<string, string>} values */
    const create = async ({ name, role, namespace, ttl, ...grants }) => {
        const body = { name, role, namespace, ttl, grants: Object.keys(grants) };
        secrets.append(secretCard(await api.call("tokens", { method: "POST", body })));
        loader.restart();
    };
    const ask = () => formDialog(header, { title: "New token", verb: "Create", fields: fields() }, create);
    header.append(button("New token", ask, "primary"));

    onChoice(list, async (name) => {
        const whose = name === identity.name ? "You are signed in with it. " : "";
        const warning = `${whose}Whatever uses it loses access at once. This cannot be undone.`;
        if (!(await confirm(header, "Revoke", name, warning))) return;
        update(error);
        const revoked = api.call(`tokens/${encodeURIComponent(name)}`, { method: "DELETE" });
        await revoked.catch((why) => update(error, message(why)));
        loader.restart();
    });
    return [header, error, secrets, list];
}

function fields() {
    const options = Object.entries(ROLES).map(([value, text]) => h("option", { value }, text));
    const role = h("select", { name: "role" }, options);
    const namespace = textInput({ name: "namespace", value: "default", required: true });
    const boxes = Object.entries(GRANTS).map(([name, text]) => checkbox(text, h("input", { name })));
    const [scope, grants] = [field("Namespace", namespace), h("fieldset", {}, boxes)];
    role.addEventListener("change", () => {
        namespace.required = role.value === "user";
        namespace.placeholder = namespace.required ? "" : "All";
        scope.hidden = namespace.disabled = !["user", "viewer"].includes(role.value);
        grants.hidden = grants.disabled = !["user", "operator"].includes(role.value);
    });
    return [
        field("Name", textInput({ name: "name", required: true })),
        field("Role", role),
        scope,
        field("Expires after", textInput({ name: "ttl", placeholder: "Optional, such as 30d" })),
        grants,
    ];
}

/** @param {Token} token */
function secretCard({ name, secret = "" }) {
    const copy = button("Copy", () =>
        navigator.clipboard.writeText(secret).then(() => update(copy, "Copied")),
    );
    // Browsers have no clipboard for a page without TLS.
    copy.hidden = !navigator.clipboard;
    const note = muted("Copy it now. It cannot be shown again.");
    const done = button("Done", () => element.remove());
    const element = card(`Token ${name}`, h("pre", { class: "output secret" }, secret), note, copy, done);
    return element;
}

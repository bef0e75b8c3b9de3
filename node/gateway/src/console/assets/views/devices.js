// The devices of the agents that the overview shows, with their holders.

/** @import { Status } from "../status.js" */
/** @import { Agent, Device } from "../types.js" */
import { h, update } from "../dom.js";
import { number } from "../format.js";
import { sandboxLink } from "../links.js";
import { badge, card, empty, rowName, table } from "../widgets.js";

const SHOWN_DEVICES = 32;
const SHOWN_ERRORS = 8;

/** It is hidden while no agent has a device or an error. @param {Status} status @param {AbortSignal} signal */
export function devicesCard(status, signal) {
    const body = h("div", { class: "devices" });
    const element = card("Devices", body);
    const draw = () => {
        const agents = status.capacity?.agents ?? [];
        element.hidden = !agents.some((agent) => agent.devices.length || agent.device_errors.length);
        update(body, errorsOf(agents), deviceTable(agents));
    };
    status.changes.listen(draw, signal);
    draw();
    return element;
}

/** @param {Agent[]} agents */
function errorsOf(agents) {
    const errors = agents.flatMap(({ id, device_errors }) => device_errors.map((error) => `${id}: ${error}`));
    return [
        ...errors.slice(0, SHOWN_ERRORS).map((text) => h("p", { class: "error" }, text)),
        remainder(errors.length - SHOWN_ERRORS, "errors"),
    ];
}

/** The missing devices come first, and then the held ones. @param {Device} device */
const rank = ({ missing, sandbox_id }) => (missing ? 0 : sandbox_id ? 1 : 2);

/** @param {Agent[]} agents */
function deviceTable(agents) {
    const rows = agents
        .flatMap(({ id, devices }) => devices.map((device) => ({ agent: id, ...device })))
        .sort((a, b) => rank(a) - rank(b));
    return [
        rows.length > 0 &&
            table(rows.slice(0, SHOWN_DEVICES), ({ agent, name }) => `${agent}/${name}`, [
                ["Name", ({ name }) => rowName(name), "wrap"],
                ["Agent", ({ agent }) => agent, "optional"],
                ["Status", statusBadge],
                ["Sandbox", holder],
            ]),
        remainder(rows.length - SHOWN_DEVICES, "devices"),
    ];
}

/** @param {Device} device */
function statusBadge({ missing, sandbox_id }) {
    if (missing) return badge("bad", "Missing");
    return sandbox_id ? badge("busy", "Held") : badge("good", "Free");
}

/** @param {Device} device */
const holder = ({ sandbox, sandbox_id }) =>
    sandbox_id ? h("a", { href: sandboxLink(sandbox_id) }, sandbox) : "–";

/** @param {number} hidden @param {string} noun */
const remainder = (hidden, noun) =>
    hidden > 0 &&
    empty(`More ${noun} (${number(hidden)}) are listed by `, h("code", {}, "sandkeeper agents get"), ".");

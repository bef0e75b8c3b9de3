// The agents, with their reserved capacity as bars.

/** @import { Status } from "../status.js" */
/** @import { Agent, Amount, Capacity } from "../types.js" */
import { h, update } from "../dom.js";
import { age, bytes, cpus, number } from "../format.js";
import { listLink } from "../links.js";
import { badge, card, empty, muted, table } from "../widgets.js";

/** @param {Status} status @param {AbortSignal} signal */
export function agentsCard(status, signal) {
    const body = h("div", { class: "agents" });
    const draw = () => update(body, agentTable(status.capacity));
    status.changes.listen(draw, signal);
    draw();
    return card("Agents", body, muted("Reserved of total. A sandbox may reserve less than its limits."));
}

/** @param {Capacity | undefined} capacity */
function agentTable(capacity) {
    if (!capacity) return empty("Loading…");
    const { agents, agent_count } = capacity;
    if (agents.length === 0) return empty("No agents.");
    return [
        table(agents, ({ id }) => id, [
            ["Name", ({ id }) => h("a", { href: listLink({ agent_id: id }) }, h("strong", {}, id))],
            ["Status", statusBadge],
            ["Pool", ({ pool }) => pool, "optional"],
            ["Runtime", ({ runtime }) => runtime, "optional"],
            ["Slots", (agent) => bar(agent, "slots", "Slots", counts)],
            [
                "CPUs",
                (agent) =>
                    bar(agent, "cpu_millis", "CPUs", (used, total) => `${cpus(used)} / ${cpus(total)}`),
            ],
            ["Memory", (agent) => bar(agent, "memory_bytes", "Memory", bytes)],
            agents.some(({ total }) => total.disk_bytes) && [
                "Disk",
                (agent) => bar(agent, "disk_bytes", "Disk", bytes),
            ],
            agents.some(({ devices }) => devices.length) && ["Devices", deviceBar],
        ]),
        agent_count > agents.length &&
            empty(
                `${number(agent_count - agents.length)} more are listed by `,
                h("code", {}, "sandkeeper agents"),
                ".",
            ),
    ];
}

/** @param {Agent} agent */
function statusBadge({ status, lost_since, draining, cordoned, pressure, busy }) {
    if (status === "lost") return badge("bad", `Lost for ${age(lost_since)}`);
    if (pressure.length > 0) return badge("warning", `Short of ${pressure.join(" and ")}`);
    if (draining) return badge("busy", "Draining");
    if (cordoned) return badge("warning", "Cordoned");
    return busy ? badge("busy", "Busy") : badge("good", "Ready");
}

/** @typedef {(used: number, total: number) => string} Format */

/** @type {Format} */
const counts = (used, total) => `${number(used)} / ${number(total)}`;

/** @param {Agent} agent @param {keyof Amount} kind @param {string} title @param {Format} format */
const bar = ({ id, allocated, total }, kind, title, format) =>
    meterOf(id, title, allocated[kind], total[kind], format);

/** @param {Agent} agent */
const deviceBar = ({ id, devices }) =>
    meterOf(id, "Devices", devices.filter(({ sandbox_id }) => sandbox_id).length, devices.length, counts);

/** @param {string} id @param {string} title @param {number} value @param {number} max @param {Format} format */
function meterOf(id, title, value, max, format) {
    if (!max) return "–";
    const text = format(value, max);
    const meter = h("meter", {
        max,
        value,
        class: value >= max * 0.9 && "full",
        "aria-label": `${title} of ${id}`,
        "aria-valuetext": text,
    });
    return h("div", { class: "bar", "data-title": title }, meter, h("span", { "aria-hidden": "true" }, text));
}

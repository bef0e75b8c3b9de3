// The agents, with their allocated capacity as bars.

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
    return card("Agents", body, muted("Allocated of total"));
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
            [
                "Slots",
                (agent) =>
                    bar(agent, "slots", "Slots", (used, total) => `${number(used)} / ${number(total)}`),
            ],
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
function statusBadge({ status, lost_since, draining, cordoned, pressure }) {
    if (status === "lost") return badge("bad", `Lost for ${age(lost_since)}`);
    if (pressure.length > 0) return badge("warning", `Short of ${pressure.join(" and ")}`);
    if (draining) return badge("busy", "Draining");
    return cordoned ? badge("warning", "Cordoned") : badge("good", "Ready");
}

/** @param {Agent} agent @param {keyof Amount} kind @param {string} title @param {(used: number, total: number) => string} format */
function bar({ id, allocated, total }, kind, title, format) {
    const [value, max] = [allocated[kind], total[kind]];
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

// The first page: totals, members, agents, devices, templates and the latest events.

/** @import { Session } from "../session.js" */
/** @import { Status } from "../status.js" */
/** @import { Template } from "../types.js" */
import { h, update } from "../dom.js";
import { number } from "../format.js";
import { card, empty, table, total } from "../widgets.js";
import { agentsCard } from "./agents.js";
import { firstCommandCard } from "./create.js";
import { devicesCard } from "./devices.js";
import { eventTable } from "./events.js";
import { membersCard } from "./members.js";
import { POOL_COLUMNS, byUrgency } from "./templates.js";

const LATEST_EVENTS = 6;
const SHOWN_TEMPLATES = 10;

/** @param {Session} session @param {AbortSignal} signal */
export function overviewPage(session, signal) {
    const { status, feed, seesFleet } = session;
    const totals = h("dl", { class: "totals" });
    const templates = h("div");
    const events = h("div");
    const drawStatus = () => {
        update(totals, totalsOf(status));
        update(templates, templateTable(status.templates, seesFleet));
    };
    const drawEvents = () => update(events, eventTable(feed.events.slice(-LATEST_EVENTS), "brief"));
    status.changes.listen(drawStatus, signal);
    feed.changes.listen(drawEvents, signal);
    drawStatus();
    drawEvents();
    return [
        h("h1", { class: "unseen" }, "Overview"),
        firstCommandCard(session, signal),
        ...(seesFleet
            ? [totals, membersCard(session, signal), agentsCard(status, signal), devicesCard(status, signal)]
            : []),
        h(
            "div",
            { class: "halves" },
            card("Templates", templates, h("a", { href: "#/templates" }, "All templates")),
            card("Latest events", events, h("a", { href: "#/events" }, "All events")),
        ),
    ];
}

/** @param {Status} status */
function totalsOf({ cluster, capacity, templates }) {
    const warm = templates?.reduce((sum, { pool }) => sum + pool.ready + pool.starting, 0);
    return [
        total(
            "Control nodes",
            cluster?.members.filter((member) => member.status).length,
            cluster && `of ${cluster.members.length} up`,
        ),
        total(
            "Agents",
            capacity && capacity.agent_count - capacity.lost_agent_count,
            capacity && `of ${number(capacity.agent_count)} ready`,
        ),
        total("Sandboxes", capacity?.sandboxes, warm ? `including ${number(warm)} warm` : ""),
        total("Free slots", capacity?.free.slots, capacity && `of ${number(capacity.total.slots)}`),
    ];
}

/** @param {Template[] | undefined} templates @param {boolean} withNamespace */
function templateTable(templates, withNamespace) {
    if (!templates) return empty("Loading…");
    if (templates.length === 0)
        return empty("No templates. Create one with ", h("code", {}, "sandkeeper template create"), ".");
    const sorted = byUrgency(templates);
    return [
        table(sorted.slice(0, SHOWN_TEMPLATES), ({ namespace, name }) => `${namespace}/${name}`, [
            ["Name", ({ name }) => h("strong", {}, name)],
            withNamespace && ["Namespace", ({ namespace }) => namespace, "optional"],
            ...POOL_COLUMNS,
        ]),
        sorted.length > SHOWN_TEMPLATES &&
            empty(`${number(sorted.length - SHOWN_TEMPLATES)} more are not shown.`),
    ];
}

// The first page: totals, members, agents, templates and the latest events.

/** @import { Session } from "../session.js" */
/** @import { Status } from "../status.js" */
/** @import { Template } from "../types.js" */
import { h, update } from "../dom.js";
import { number } from "../format.js";
import { badge, card, empty, muted, table } from "../widgets.js";
import { agentsCard } from "./agents.js";
import { eventTable } from "./events.js";
import { membersCard } from "./members.js";

const LATEST_EVENTS = 6;
const SHOWN_TEMPLATES = 50;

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
        ...(seesFleet ? [totals, membersCard(session, signal), agentsCard(status, signal)] : []),
        h(
            "div",
            { class: "halves" },
            card("Templates", templates),
            card("Latest events", events, h("a", { href: "#/events" }, "All events")),
        ),
    ];
}

/** @param {Status} status */
function totalsOf({ cluster, agents, capacity, templates }) {
    const warm = templates?.reduce((sum, { pool }) => sum + pool.ready + pool.starting, 0);
    /** @param {string} title @param {number | undefined} value @param {string | undefined} note */
    const total = (title, value, note) =>
        h(
            "div",
            { class: "card" },
            h("dt", {}, title),
            h("dd", {}, value === undefined ? "–" : number(value), " ", muted(note ?? "")),
        );
    return [
        total(
            "Control nodes",
            cluster?.members.filter((member) => member.status).length,
            cluster && `of ${cluster.members.length} up`,
        ),
        total(
            "Agents",
            agents?.filter((agent) => agent.status === "ready").length,
            agents && `of ${number(agents.length)} ready`,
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
    const sorted = templates.toSorted((a, b) => Number(!a.pool.problem) - Number(!b.pool.problem));
    return [
        table(sorted.slice(0, SHOWN_TEMPLATES), ({ namespace, name }) => `${namespace}/${name}`, [
            ["Name", ({ name }) => h("strong", {}, name)],
            withNamespace && ["Namespace", ({ namespace }) => namespace, "optional"],
            ["Pool", ({ pool }) => poolBadge(pool)],
            ["Ready", ({ pool }) => `${pool.ready} / ${pool.target}`, "number"],
            ["Hits", ({ pool }) => number(pool.hits), "number optional"],
            ["Misses", ({ pool }) => number(pool.misses), "number optional"],
        ]),
        sorted.length > SHOWN_TEMPLATES &&
            empty(`${number(sorted.length - SHOWN_TEMPLATES)} more are not shown.`),
    ];
}

/** @param {Template["pool"]} pool */
function poolBadge({ problem, ready, target }) {
    if (problem) return badge("warning", "Backing off");
    if (target === 0) return badge("neutral", "Cold");
    return ready < target ? badge("busy", "Filling") : badge("good", "Warm");
}

// The page of live events, and the table that other pages show events in.

/** @import { Session } from "../session.js" */
/** @import { ClusterEvent } from "../types.js" */
import { h, update } from "../dom.js";
import { KEPT_EVENTS } from "../feed.js";
import { clock, number, some, words } from "../format.js";
import { listLink, sandboxLink } from "../links.js";
import { badge, button, clipped, empty, field, muted, table } from "../widgets.js";

/** @param {Session} session @param {AbortSignal} signal */
export function eventsPage({ feed }, signal) {
    /** The events at the moment of pausing. @type {ClusterEvent[] | undefined} */
    let paused;
    const search = h("input", { type: "search", placeholder: "Type, name, actor or reason" });
    const body = h("div");
    const draw = () => {
        const wanted = search.value.trim().toLowerCase();
        const matching = (paused ?? feed.events).filter((event) =>
            [words(event.type), ...Object.values(event).flat()]
                .filter((value) => typeof value !== "object")
                .join(" ")
                .toLowerCase()
                .includes(wanted),
        );
        update(body, eventTable(matching, "full"));
    };
    const pause = button("Pause", () => {
        paused = paused ? undefined : [...feed.events];
        pause.textContent = paused ? "Resume" : "Pause";
        draw();
    });
    search.addEventListener("input", draw);
    feed.changes.listen(draw, signal);
    draw();
    return [
        h("header", {}, h("h1", {}, "Events"), muted(`This page keeps the latest ${KEPT_EVENTS}.`)),
        h("div", { class: "card" }, h("div", { class: "filters" }, field("Search", search), pause), body),
    ];
}

/**
 * Shows the newest event first.
 * @param {ClusterEvent[]} events
 * @param {"full" | "brief" | "history"} form A history is about one sandbox.
 */
export function eventTable(events, form) {
    if (events.length === 0) return empty("No events.");
    return table(events.toReversed(), ({ revision }) => String(revision), [
        ["Time", ({ time }) => h("time", { datetime: time, title: time, class: "muted" }, clock(time))],
        ["Event", kind],
        form !== "history" && ["Subject", subject],
        form !== "brief" && ["Details", details, "wrap optional"],
        form !== "brief" && ["Actor", ({ actor }) => muted(actor), "optional"],
        form !== "brief" && ["Revision", ({ revision }) => muted(number(revision)), "number optional"],
    ]);
}

/** @param {ClusterEvent} event */
function kind({ type, exit_code }) {
    if (type === "sandbox_failed" && exit_code === 0) return "Sandbox exited";
    return /_(failed|lost|broken|backoff)$/.test(type) ? badge("bad", words(type)) : words(type);
}

/** @param {ClusterEvent} event */
function subject({ reason, sandbox_id, namespace, name, agent_id, volume, snapshot }) {
    if (volume || snapshot) return volume || snapshot;
    if (sandbox_id) return h("a", { href: sandboxLink(sandbox_id), title: namespace }, name || sandbox_id);
    if (agent_id) return h("a", { href: listLink({ agent_id }) }, agent_id);
    // Only its reason names the subject of such an event.
    return clipped(/^(?:template|token|image|build) ([\w./:-]*\w)/.exec(reason)?.[1] ?? "");
}

/** @param {ClusterEvent} event */
function details({ reason, sandbox_id, agent_id, assigned_devices }) {
    const devices = assigned_devices.length > 0 ? ` with ${some(assigned_devices)}` : "";
    return reason || (sandbox_id && agent_id && `on ${agent_id}${devices}`);
}
